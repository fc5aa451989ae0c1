//! What plans say, and when the review holds them.

use metadata::query;
use metadata::testing::images::Images;
use proto::admin::{AddWebhookRequest, ApplyRequest, Plan};

use super::*;
use crate::catalog::Catalog;

struct Services {
    fixture: Fixture,
    catalog: Catalog,
    governance: Governance,
}

impl Services {
    fn new(tags: &[&str]) -> Services {
        let fixture = Fixture::default();
        tags.iter().for_each(|tag| fixture.push(tag));
        let governance = start_governance(&fixture);
        Services {
            catalog: Catalog::new(governance.admin.clone(), governance.registry.clone())
                .with_policies(governance.policies.clone()),
            governance,
            fixture,
        }
    }

    async fn apply(&self, review: &Review, text: &str) -> Plan {
        let request = ApplyRequest {
            document: text.to_owned(),
            prune: true,
            ..ApplyRequest::default()
        };
        let outcome = self
            .governance
            .reviewed(review)
            .apply(OPERATOR, &request)
            .await;
        assert_eq!(outcome.is_err(), review.held().is_some(), "{outcome:?}");
        review.plan().unwrap()
    }

    async fn save(&self, text: &str) -> Plan {
        let review = Review::new(ReviewOptions {
            yes: true,
            ..ReviewOptions::default()
        });
        self.apply(&review, text).await
    }

    fn tags(&self) -> Vec<String> {
        let (view, name) = (
            self.fixture.images.log.snapshot(),
            &self.fixture.images.name,
        );
        query::tags(&view, name, None, usize::MAX)
            .unwrap()
            .unwrap()
            .iter()
            .map(ToString::to_string)
            .collect()
    }
}

fn dry_run() -> Review {
    Review::new(ReviewOptions {
        dry_run: true,
        ..ReviewOptions::default()
    })
}

fn confirming(planned: &Review) -> Review {
    Review::new(ReviewOptions {
        plan_id: planned.plan().unwrap().id,
        ..ReviewOptions::default()
    })
}

#[tokio::test]
async fn patterns_that_match_nothing_and_protections_that_go_are_warned_of() {
    let services = Services::new(&["v1.0", "pr-1"]);
    for (text, wanted) in [
        (
            "retention = [{repositories='app', keep_last=5, keep_tags='v*'}]",
            "",
        ),
        (
            "retention = [{repositories='app', keep_last=5, keep_tags='v*, v.*'}]",
            "you may mean v*",
        ),
        (
            "retention = [{repositories='app', keep_last=5, keep_tags='v*, v.*'}]",
            "",
        ),
        (
            "retention = [{repositories='app', keep_last=4}]",
            "keeps less than before, by keep_last and keep_tags",
        ),
        (
            "immutable = [{repositories='app', tags='rc*'}]",
            "covers no tag by the pattern rc*",
        ),
        ("immutable = []", "no longer protects"),
        ("immutable = [{repositories='shop/'}]", "write shop/*"),
        ("quota = [{repositories='app', limit='1GB'}]", ""),
        ("quota = []", "no longer limits"),
        (
            "grant = [{subject='anonymous', role='pull', repositories='new/*'}]",
            "",
        ),
        (
            "grant = [{subject='anonymous', role='pull', repositories='new/'}]",
            "write new/*",
        ),
        (
            "grant = [{subject='group:leads', role='owner', repositories='app'}]\nmembership = [{member='ann', group='group:leads'}]",
            "ann does not exist",
        ),
        (
            "membership = []",
            "robot tokens and webhooks that user:ann made stay",
        ),
        ("disabled = [{account='user:gone'}]", "does not exist"),
    ] {
        let warnings = services.save(text).await.warnings;
        assert_eq!(
            warnings.len(),
            usize::from(!wanted.is_empty()),
            "{text}: {warnings:?}"
        );
        assert!(warnings.concat().contains(wanted), "{text}: {warnings:?}");
    }
}

#[tokio::test]
async fn an_action_that_no_event_has_is_warned_of() {
    let admin = Services::new(&["v1"]).governance.admin;
    for (action, repositories, is_warned) in [
        ("push", "", true),
        ("manifest.pushed", "", true),
        ("manifests.*", "", true),
        ("user.put", "app", true),
        ("user.put", "", false),
        ("*", "app", false),
        ("*.delete", "app", false),
    ] {
        let request = AddWebhookRequest {
            name: "hook".to_owned(),
            url: "http://127.0.0.1:9".to_owned(),
            format: "cloudevents".to_owned(),
            actions: vec![action.to_owned()],
            repositories: repositories
                .split_terminator(',')
                .map(str::to_owned)
                .collect(),
            ..AddWebhookRequest::default()
        };
        let review = dry_run();
        admin
            .reviewed(&review)
            .add_webhook(OPERATOR, &request)
            .await
            .unwrap_err();
        assert_eq!(
            !review.plan().unwrap().warnings.is_empty(),
            is_warned,
            "{action} in {repositories:?}"
        );
    }
}

#[tokio::test]
async fn strict_holds_a_warning_and_a_person_is_asked_unless_it_only_adds() {
    let services = Services::new(&["v1"]);
    let (strict, asks) = (
        ReviewOptions {
            strict: true,
            ..ReviewOptions::default()
        },
        ReviewOptions {
            asks: true,
            ..ReviewOptions::default()
        },
    );
    for (options, text, held) in [
        (
            &strict,
            "quota = [{repositories='ap', limit='1GB'}]",
            Some(Held::Warnings),
        ),
        (&asks, "quota = [{repositories='app', limit='1GB'}]", None),
        (
            &asks,
            "quota = [{repositories='app', limit='2GB'}]",
            Some(Held::Unconfirmed),
        ),
        (&strict, "quota = [{repositories='app', limit='2GB'}]", None),
        (
            &asks,
            "retention = [{repositories='app', keep_last=0}]",
            Some(Held::Unconfirmed),
        ),
    ] {
        let (review, revision) = (Review::new(options.clone()), || {
            resource::revision(&services.fixture.images.log.snapshot()).unwrap()
        });
        let before = revision();
        services.apply(&review, text).await;
        assert_eq!(
            (review.held(), revision() == before),
            (held, held.is_some()),
            "{text}"
        );
    }
}

#[tokio::test]
async fn a_confirmed_plan_is_held_once_anything_in_it_differs_also_beyond_its_list() {
    let tags = Vec::from_iter((0..150).map(|number| format!("t{number:03}")));
    let services = Services::new(&Vec::from_iter(tags.iter().map(String::as_str)));
    let forecast = services
        .apply(
            &dry_run(),
            "retention = [{repositories='app', keep_last=10}]",
        )
        .await;
    assert_eq!(
        (
            forecast.counts["expire"],
            forecast.effects.len(),
            forecast.unlisted()
        ),
        (140, 100, 40)
    );
    assert!(forecast.summary().contains("140 tags or untagged images"));
    assert_eq!(
        services
            .save("retention = [{repositories='app', keep_last=10}]")
            .await
            .id,
        forecast.id
    );

    let (run, delete) = (dry_run(), dry_run());
    services
        .governance
        .reviewed(&run)
        .retain(OPERATOR, "", false)
        .await
        .unwrap_err();
    services
        .catalog
        .reviewed(&delete)
        .delete_repository(OPERATOR, "app")
        .await
        .unwrap_err();
    assert_eq!(
        delete.plan().unwrap().summary(),
        "deletes 150 tags, deletes 150 manifests"
    );
    services.fixture.push("z");
    let (run, delete) = (confirming(&run), confirming(&delete));
    services
        .governance
        .reviewed(&run)
        .retain(OPERATOR, "", false)
        .await
        .unwrap_err();
    services
        .catalog
        .reviewed(&delete)
        .delete_repository(OPERATOR, "app")
        .await
        .unwrap_err();
    assert_eq!(
        ([run.held(), delete.held()], services.tags().len()),
        ([Some(Held::Changed); 2], 151)
    );

    let done = services
        .governance
        .reviewed(&confirming(&run))
        .retain(OPERATOR, "", false)
        .await
        .unwrap();
    assert_eq!((done.deleted_tags, services.tags().len()), (141, 10));
}

#[tokio::test]
async fn an_image_that_has_gained_a_tag_needs_a_new_confirmation_and_comes_back_with_its_tags() {
    let services = Services::new(&["old"]);
    let (images, digest, planned) = (
        &services.fixture.images,
        Images::digest("old").to_string(),
        dry_run(),
    );
    services
        .catalog
        .reviewed(&planned)
        .delete_image(OPERATOR, "app", &digest)
        .await
        .unwrap_err();
    images.push(images.image("old", &[], &["stable"]));
    let stale = confirming(&planned);
    services
        .catalog
        .reviewed(&stale)
        .delete_image(OPERATOR, "app", &digest)
        .await
        .unwrap_err();
    assert_eq!(services.tags(), ["old", "stable"]);
    services
        .catalog
        .reviewed(&confirming(&stale))
        .delete_image(OPERATOR, "app", &digest)
        .await
        .unwrap();
    assert!(services.tags().is_empty());
    assert_eq!(
        services
            .catalog
            .restore(OPERATOR, "app", &digest)
            .await
            .unwrap(),
        ["old", "stable"]
    );
}

#[tokio::test]
async fn several_tags_go_together_or_not_at_all() {
    let services = Services::new(&["a", "b", "v1"]);
    services
        .save("immutable = [{repositories='app', tags='v*'}]")
        .await;
    for tags in [&["a", "v1"][..], &["a", "missing"], &[]] {
        services
            .catalog
            .delete_tags(OPERATOR, "app", tags)
            .await
            .unwrap_err();
    }
    assert_eq!(services.tags().len(), 3);
    services
        .catalog
        .delete_tags(OPERATOR, "app", &["a", "b"])
        .await
        .unwrap();
    assert_eq!(services.tags(), ["v1"]);
}
