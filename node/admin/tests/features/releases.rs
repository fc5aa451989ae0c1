//! Releases and rollbacks under scan rules and immutability rules.

use admin::{Review, ReviewOptions, Reviewed as _};
use proto::admin::{ApplyRequest, Plan};
use serde_json::json;

use crate::cases::apply;
use crate::content::IMAGES;
use crate::guards::{scan, take};
use crate::steps::Actor::Admin;
use crate::steps::Step;
use crate::world::{OPERATOR, World, request};

fn release() -> ApplyRequest {
    request(
        &json!({ "name": "r", "tag": [{ "source": "shop/web:v1", "target": "prod/api:live" }] })
            .to_string(),
    )
}

/// Applies [`release`], and returns whether it was made, and its plan.
async fn try_release(world: &World, options: ReviewOptions) -> (bool, Plan) {
    let (review, file) = (Review::new(options), release());
    let governance = world.governance.reviewed(&review);
    let released = review
        .guard(governance.apply_release(OPERATOR, &file))
        .await;
    (released.is_ok(), review.plan().unwrap())
}

#[tokio::test(start_paused = true)]
async fn a_release_has_a_stale_result_replaced_first() {
    let rule = |every: Option<&str>| scan(&json!({ "repositories": "prod/*", "every": every }));
    let strict = || ReviewOptions {
        strict: true,
        ..ReviewOptions::default()
    };
    let dry_run = || ReviewOptions {
        dry_run: true,
        ..ReviewOptions::default()
    };
    for stale in [
        [rule(None), Step::NewDatabase(1)],
        [rule(Some("1h")), Step::Wait],
    ] {
        let (world, _) = take(&stale).await;
        let (_, preview) = try_release(&world, dry_run()).await;
        assert!(
            preview
                .warnings
                .concat()
                .contains("overdue or from an older database"),
            "{preview:?}"
        );
        let confirmed = ReviewOptions {
            plan_id: preview.id,
            ..strict()
        };
        assert!(try_release(&world, confirmed).await.0, "{stale:?}");
    }

    let (world, _) = take(&[rule(None), Step::NewDatabase(0)]).await;
    let (is_made, plan) = try_release(&world, strict()).await;
    assert!(
        !is_made && plan.warnings.concat().contains("it has CVE-2026-1"),
        "{plan:?}"
    );

    let (world, _) = take(&[rule(None), Step::NewDatabase(1)]).await;
    world.scanner.fail_with("no database");
    let (is_made, plan) = try_release(&world, strict()).await;
    assert!(
        !is_made && plan.warnings[0].ends_with("no database"),
        "{plan:?}"
    );
    assert!(try_release(&world, ReviewOptions::default()).await.0);
}

#[tokio::test(start_paused = true)]
async fn a_rollback_only_warns_of_an_overdue_result() {
    let steps = [
        Step::Push("shop/web", "v2", 1),
        Step::ScanWithDatabase("shop/web", 1),
        scan(&json!({ "every": "1h" })),
        Step::Release("shop/web:v2".to_owned(), "shop/web:v1".to_owned()),
        Step::Wait,
        Step::RollBack,
    ];
    let (world, plan) = take(&steps).await;
    assert!(plan.warnings.concat().contains("overdue"), "{plan:?}");
    let name = crate::world::name("shop/web");
    assert!(
        world
            .policies
            .awaits_scan(&name, IMAGES[0].digest)
            .await
            .unwrap()
    );
}

#[tokio::test(start_paused = true)]
async fn a_new_immutable_tag_does_not_prevent_a_rollback() {
    let immutable = apply(
        Admin,
        "immutable",
        &json!({ "repositories": "shop/*", "tags": "v*" }),
    );
    let (world, _) = take(&[immutable, Step::Push("shop/web", "live", 1)]).await;
    for (name, tags) in [("both", &["v2", "live"][..]), ("alone", &["v3"])] {
        let moves = tags
            .iter()
            .map(|tag| json!({ "source": "shop/web:v1", "target": format!("shop/web:{tag}") }));
        let file = request(&json!({ "name": name, "tag": Vec::from_iter(moves) }).to_string());
        let review = Review::new(ReviewOptions::default());
        let governance = world.governance.reviewed(&review);
        governance.apply_release(OPERATOR, &file).await.unwrap();
        let plan = review.plan().unwrap();
        assert!(
            plan.warnings.is_empty() && plan.notes[0].contains("rollback"),
            "{plan:?}"
        );
        let rolled_back = governance.roll_back_release(OPERATOR, name).await;
        assert_eq!(rolled_back.is_ok(), name == "both", "{rolled_back:?}");
    }
    let tags = world.observe().await.tags;
    let digests = ["live", "v2", "v3"].map(|tag| tags[&format!("shop/web:{tag}")]);
    assert_eq!(digests, [1, 0, 0].map(|image| IMAGES[image].digest));
}
