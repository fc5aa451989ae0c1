//! Warnings of what a change leads to later: by retention, a sync rule, an upstream or the scanner.

use metadata::command::{Command, DeleteTag, Precondition};
use serde_json::json;

use crate::cases::{apply, check, grant, require_key, set, sign, take};
use crate::content::IMAGES;
use crate::steps::Actor::Admin;
use crate::steps::Step;
use crate::world::{Outcome, World};

#[tokio::test(start_paused = true)]
async fn what_a_change_sets_going_is_warned_of() {
    let platform = format!("shop/web@{}", IMAGES[1].digest);
    let signed = [
        sign(0, 0),
        Step::Push("shop/web", "v2", 3),
        sign(3, 0),
        require_key(0),
    ];
    let expire = apply(
        Admin,
        "retention",
        &json!({ "repositories": "shop/*", "tags": "v2", "keep_last": 0 }),
    );
    let after_signing = |more: &[Step]| [&signed[..], more].concat();
    let sync = |direction: &str, pattern: &str| {
        apply(
            Admin,
            "sync",
            &json!({ "name": "b", direction: "http://127.0.0.1:9", "repositories": pattern }),
        )
    };
    let upstream = || {
        apply(
            Admin,
            "upstream",
            &json!({ "name": "new", "url": "http://127.0.0.1:9" }),
        )
    };
    check(vec![
        (
            after_signing(&[set(Admin, &[&platform]), expire.clone()]),
            "deletes a signed index, and so refuses pulls of 1 digest",
        ),
        (after_signing(&[expire]), ""),
        (
            after_signing(&[sync("from", "shop/*")]),
            "may overwrite tags such as shop/web:",
        ),
        (vec![sync("from", "shop/*")], ""),
        (
            vec![sync("to", "other/*")],
            "covers no repository by other/*",
        ),
        (vec![sync("to", "shop/*")], ""),
        (vec![apply(Admin, "sync", &json!({ "name": "b", "to": "http://127.0.0.1:9", "repositories": "*", "tags": "zz*" }))], "covers no tag"),
        (
            vec![grant("robot:bob", "push", "new/*"), upstream()],
            "stops all pushes under new/",
        ),
        (vec![upstream()], ""),
    ])
    .await;
}

#[tokio::test(start_paused = true)]
async fn only_a_real_miss_or_loss_is_warned_of() {
    let immutable = |pattern| apply(Admin, "immutable", &json!({ "repositories": pattern }));
    let of_platform = |platform| {
        apply(
            Admin,
            "imageset",
            &json!({ "name": "a", "images": "shop/web:v2", "platforms": platform }),
        )
    };
    let index = || Step::Push("shop/web", "v2", 3);
    check(vec![
        (
            vec![
                immutable("shop/*"),
                immutable("shop/web"),
                Step::Remove(Admin, 1),
            ],
            "",
        ),
        (
            vec![
                immutable("shop/*"),
                immutable("shop/web"),
                Step::Remove(Admin, 0),
            ],
            "no longer protects",
        ),
        (
            vec![index(), of_platform("linux/s390x")],
            "selects a platform that is missing",
        ),
        (vec![index(), of_platform("linux/amd64")], ""),
        (
            vec![Step::Push("shop/web", "v2", 5), of_platform("linux/s390x")],
            "selects a platform that is missing",
        ),
        (
            vec![Step::Push("shop/web", "v2", 5), of_platform("linux/arm64")],
            "",
        ),
        (vec![Step::Apply(Admin, String::new())], "names no kind"),
    ])
    .await;
}

#[tokio::test(start_paused = true)]
async fn deleting_the_scanners_database_is_warned_of() {
    let scanner = policy::scan::ScannerOptions {
        program: "trivy".into(),
        arguments: Vec::new(),
        database: Some((
            crate::world::name("prod/api"),
            oci::Reference::parse("v1").unwrap(),
        )),
        directory: std::env::temp_dir(),
        timeout: std::time::Duration::from_secs(1),
        parallel: 1,
        image_max_bytes: 1,
    };
    let mut world = World::with_scanner(fixture::Fixture::default(), Some(scanner)).await;
    for (tag, warnings) in [("v2", 0), ("v1", 1)] {
        world.take(&Step::Push("prod/api", tag, 0)).await;
        let deleted = world
            .take(&Step::DeleteTag("prod/api", tag.to_owned()))
            .await;
        assert!(
            matches!(
            deleted,
            Outcome::Changed(plan) if plan.warnings.len() == warnings),
            "{tag}"
        );
    }
    world.take(&Step::Push("prod/api", "v1", 0)).await;
    let rule = |keep_last| {
        apply(
            Admin,
            "retention",
            &json!({ "repositories": "prod/*", "keep_last": keep_last }),
        )
    };
    for (step, is_warned) in [
        (rule(1), false),
        (rule(0), true),
        (Step::Retain(Admin), true),
    ] {
        let Outcome::Changed(plan) = world.take(&step).await else {
            panic!("{step:?} was refused");
        };
        assert_eq!(
            plan.warnings.concat().contains("scan.database"),
            is_warned,
            "{plan:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_rewind_warns_of_a_sync_rule_only_while_that_exists() {
    let rule = json!({ "name": "b", "from": "http://127.0.0.1:9", "repositories": "shop/*" });
    for (steps, warnings) in [
        (vec![Step::Wait], 0),
        (vec![Step::Wait, apply(Admin, "sync", &rule)], 1),
    ] {
        let (mut world, _) = take(&steps).await;
        let tag = Command::DeleteTag(DeleteTag {
            repository: crate::world::name("shop/web"),
            tag: oci::Tag::parse("v1").unwrap(),
            precondition: Precondition::None,
        });
        let deadline = crate::world::caller().deadline;
        world
            .fixture
            .log()
            .propose(tag, "sync:b", deadline)
            .await
            .unwrap();
        let Outcome::Changed(plan) = world.take(&Step::Rewind).await else {
            panic!("the rewind was refused");
        };
        assert_eq!(plan.warnings.len(), warnings, "{plan:?}");
    }
}
