//! The log refuses a request's proposals until its review has admitted a plan.

use std::assert_matches;

use proto::admin::ApplyRequest;

use super::*;
use crate::catalog::Catalog;

fn review(set: fn(&mut ReviewOptions)) -> Review {
    let mut options = ReviewOptions::default();
    set(&mut options);
    Review::new(options)
}

#[tokio::test]
async fn a_service_without_its_review_changes_nothing() {
    let fixture = Fixture::default();
    fixture.push("v1");
    let catalog = Catalog::new(start(&fixture), fixture.registry());
    let before = fixture.log().committed();
    for review in [
        review(|options| options.dry_run = true),
        review(|options| options.strict = true),
        review(|options| options.asks = true),
        review(|options| options.plan_id = "0".to_owned()),
    ] {
        let delete = catalog.delete_tag(OPERATOR, "app", "v1");
        let outcome = review.guard(delete).await;
        assert_matches!(outcome, Err(AdminError::Internal(_)));
        assert!(review.require_plan().is_err());
        assert_eq!(fixture.log().committed(), before);
    }
    let strict = review(|options| options.strict = true);
    let catalog = catalog.reviewed(&strict);
    let delete = catalog.delete_tag(OPERATOR, "app", "v1");
    strict.guard(delete).await.unwrap();
    strict.require_plan().unwrap();
    assert!(fixture.log().committed() > before);
}

#[tokio::test]
async fn a_dry_run_never_ends() {
    let review = review(|options| options.dry_run = true);
    for is_own_dry_run in [true, false] {
        drop(review.admit(proto::admin::Plan::default(), is_own_dry_run));
    }
    assert!(review.proceed_without_plan().is_err());
    assert!(review.guard(async { runtime::DryRun::is_active() }).await);
}

#[tokio::test]
async fn a_dry_run_of_retention_stores_no_bookkeeping_and_its_plan_holds() {
    let fixture = Fixture::default();
    fixture.push("v1");
    fixture.push("v2");
    let governance = start_governance(&fixture);
    let rule = ApplyRequest {
        document: "retention = [{repositories='app', keep_last=1}]".to_owned(),
        ..ApplyRequest::default()
    };
    governance.apply(OPERATOR, &rule).await.unwrap();
    let deleted_tags = async |review: &Review| {
        let governance = governance.reviewed(review);
        let run = governance.retain(OPERATOR, "", review.options().dry_run);
        review.guard(run).await.unwrap().deleted_tags
    };

    let before = fixture.log().committed();
    let dry_run = review(|options| options.dry_run = true);
    assert_eq!(deleted_tags(&dry_run).await, 1);
    assert_eq!(fixture.log().committed(), before);

    let confirmed = Review::new(ReviewOptions {
        plan_id: dry_run.plan().unwrap().id,
        ..ReviewOptions::default()
    });
    assert_eq!(deleted_tags(&confirmed).await, 1);
    assert!(fixture.log().committed() > before);
}
