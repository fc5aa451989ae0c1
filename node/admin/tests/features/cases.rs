//! Warnings that the short run in the gate may not draw, and changes that must pass without one.

use serde_json::{Value, json};

use crate::content::{IMAGES, KEYS};
use crate::steps::Actor::{Admin, Owner};
use crate::steps::{Actor, Step};
use crate::world::{OPERATOR, Outcome, World, request};

pub(crate) fn apply(actor: Actor, kind: &str, entry: &Value) -> Step {
    Step::Apply(actor, json!({ kind: [entry] }).to_string())
}

pub(crate) fn set(actor: Actor, images: &[&str]) -> Step {
    let name = if actor == Owner {
        "shop.deployed"
    } else {
        "deployed"
    };
    apply(
        actor,
        "imageset",
        &json!({ "name": name, "images": images }),
    )
}

pub(crate) fn require_key(key: usize) -> Step {
    let rule = json!({ "repositories": "shop/*", "keys": KEYS[key].public().to_pem(), "required": true, "exempt": "robot:signer" });
    apply(Admin, "signature", &rule)
}

pub(crate) fn sign(image: usize, key: usize) -> Step {
    Step::Sign {
        repository: "shop/web",
        image,
        key,
        is_referrer: true,
    }
}

pub(crate) fn grant(subject: &str, role: &str, repositories: &str) -> Step {
    apply(
        Admin,
        "grant",
        &json!({ "subject": subject, "role": role, "repositories": repositories }),
    )
}

pub(crate) fn hand_over() -> Step {
    apply(
        Admin,
        "robot",
        &json!({ "name": "deploy", "team": "shop/*" }),
    )
}

/// After `shop/web:v1` was pushed. Returns the warnings of the last step.
pub(crate) async fn take(steps: &[Step]) -> (World, Vec<String>) {
    let mut world = World::start(fixture::Fixture::default()).await;
    let mut warnings = Vec::new();
    for step in [Step::Push("shop/web", "v1", 0)].iter().chain(steps) {
        warnings = match Box::pin(world.take(step)).await {
            Outcome::Refused => panic!("{step:?} was refused"),
            Outcome::Done => Vec::new(),
            Outcome::Changed(plan) => plan.warnings,
        };
    }
    (world, warnings)
}

/// The last step of each has one warning with this text, or with an empty text none.
pub(crate) async fn check(table: Vec<(Vec<Step>, &str)>) {
    for (steps, wanted) in table {
        assert_warned(&steps, &take(&steps).await.1, wanted);
    }
}

/// Checks that there is exactly one warning with the text `wanted`, or none if that text is empty.
pub(crate) fn assert_warned(steps: &[Step], warnings: &[String], wanted: &str) {
    assert_eq!(
        warnings.len(),
        usize::from(!wanted.is_empty()),
        "{steps:?}: {warnings:?}"
    );
    assert!(
        warnings.concat().contains(wanted),
        "{steps:?}: {warnings:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn what_becomes_unpullable_is_warned_of() {
    let running = format!("shop/web@{}", IMAGES[0].digest);
    let release = |target: &str| Step::Release("shop/web:v2".to_owned(), target.to_owned());
    let second = || Step::Push("shop/web", "v2", 1);
    let promote = Step::Release("prod/api:v1".to_owned(), "shop/web:live".to_owned());
    let signed_elsewhere = Step::Sign {
        repository: "prod/api",
        image: 3,
        key: 0,
        is_referrer: false,
    };
    check(vec![
        (
            vec![
                sign(0, 0),
                set(Owner, &[&running]),
                Step::Push("shop/web", "v1", 1),
                sign(1, 1),
                require_key(1),
            ],
            "1 digest that an image set names",
        ),
        (
            vec![second(), require_key(0), release("shop/web:v1")],
            "refuses pulls of 1 tag, shop/web:v1",
        ),
        (
            vec![second(), sign(1, 0), require_key(0), release("shop/web:v1")],
            "",
        ),
        (
            vec![
                require_key(0),
                Step::Push("prod/api", "v1", 3),
                signed_elsewhere,
                promote,
            ],
            "",
        ),
    ])
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_delete_that_makes_another_image_unpullable_is_warned_of() {
    let untagged_index = [
        Step::Push("shop/web", "v2", 3),
        sign(3, 0),
        require_key(0),
        Step::DeleteTag("shop/web", "v2".to_owned()),
    ];
    check(vec![
        (
            [&untagged_index[..], &[Step::DeleteUntagged]].concat(),
            "that can be pulled now, shop/web:v1@sha256:",
        ),
        (
            vec![
                sign(0, 0),
                require_key(0),
                Step::DeleteReferrer("shop/web", 0),
            ],
            "that can be pulled now",
        ),
        (
            vec![
                sign(0, 0),
                Step::Push("shop/web", "v2", 3),
                sign(3, 0),
                require_key(0),
                Step::DeleteReferrer("shop/web", 0),
            ],
            "",
        ),
        (
            vec![
                Step::Push("shop/web", "v2", 3),
                sign(3, 0),
                require_key(0),
                Step::DeleteImage("shop/web", 3),
            ],
            "that can be pulled now, shop/web:v1",
        ),
    ])
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_set_needs_no_warning_about_retention_but_one_about_a_missing_image() {
    let rule = |actor, tags| {
        apply(
            actor,
            "retention",
            &json!({ "repositories": "shop/*", "tags": tags, "keep_last": 1 }),
        )
    };
    let deployed = || set(Owner, &["shop/web:v1"]);
    let second = || Step::Push("shop/web", "live", 1);
    check(vec![
        (vec![rule(Admin, "*"), deployed()], ""),
        (vec![deployed(), rule(Admin, "*")], ""),
        (vec![second(), rule(Admin, "live"), deployed()], ""),
        (vec![rule(Owner, "*"), deployed()], ""),
        (
            vec![
                rule(Admin, "*"),
                deployed(),
                Step::Push("shop/web", "v2", 1),
                set(Owner, &["shop/web:v2"]),
            ],
            "",
        ),
        (
            vec![
                rule(Admin, "*"),
                deployed(),
                second(),
                set(Owner, &["shop/web:v1", "shop/web:live"]),
            ],
            "",
        ),
        (
            vec![
                apply(
                    Admin,
                    "retention",
                    &json!({ "repositories": "*", "untagged": "7d" }),
                ),
                deployed(),
            ],
            "",
        ),
        (
            vec![set(Owner, &["shop/web:v1", "shop/wbe:v1"])],
            "the cluster lacks 1 image",
        ),
        (vec![rule(Admin, "*"), set(Admin, &["shop/web:v1"])], ""),
    ])
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_set_that_misses_its_images_or_is_undone_is_warned_of() {
    let deployed = || set(Owner, &["shop/web:v1"]);
    let second = || Step::Push("shop/web", "live", 1);
    check(vec![
        (
            vec![set(Owner, &["lb.example.com/shop/web:v1"])],
            "does not know that host",
        ),
        (vec![set(Owner, &["nginx:1"])], "keeps nothing"),
        (vec![set(Owner, &["nginx:1", "shop/web:v1"])], ""),
        (
            vec![second(), deployed(), set(Owner, &["shop/web:live"])],
            "",
        ),
        (
            vec![
                second(),
                deployed(),
                Step::Export,
                set(Owner, &["shop/web:live"]),
                Step::Reapply,
            ],
            "belongs to the team shop/*",
        ),
        (vec![deployed(), Step::Export, Step::Reapply], ""),
    ])
    .await;
}

#[tokio::test(start_paused = true)]
async fn access_that_reaches_further_than_it_says_is_warned_of() {
    let outside = || grant("robot:deploy", "push", "prod/*");
    let new_owner = || grant("robot:bob", "owner", "shop/*");
    check(vec![
        (vec![grant("anonymous", "maintain", "*")], "without a login"),
        (vec![grant("anonymous", "pull", "*")], ""),
        (vec![grant("authenticated", "maintain", "*")], ""),
        (vec![outside(), hand_over()], "reaches beyond the team"),
        (vec![hand_over(), outside()], "reaches beyond the team"),
        (
            vec![grant("robot:deploy", "push", "shop/web"), hand_over()],
            "",
        ),
        (
            vec![hand_over(), outside(), new_owner()],
            "robot:bob can then make tokens of robot:deploy",
        ),
        (
            vec![
                hand_over(),
                outside(),
                grant("robot:bob", "push", "prod/*"),
                new_owner(),
            ],
            "",
        ),
    ])
    .await;
}

#[tokio::test(start_paused = true)]
async fn full_quotas_and_lost_fields_are_warned_of() {
    let quota = |limit| {
        apply(
            Admin,
            "quota",
            &json!({ "repositories": "shop/*", "limit": limit }),
        )
    };
    let robot = |entry| apply(Admin, "robot", &entry);
    let upstream = |ttl: Value| {
        apply(
            Admin,
            "upstream",
            &json!({ "name": "hub", "url": "http://127.0.0.1:9", "ttl": ttl }),
        )
    };
    let plain = apply(
        Admin,
        "upstream",
        &json!({ "name": "hub", "url": "http://127.0.0.1:9" }),
    );
    check(vec![
        (vec![quota("1002B")], "is below what is stored"),
        (vec![quota("1003B")], ""),
        (vec![quota("1GB"), quota("1kB")], "is below what is stored"),
        (
            vec![
                robot(json!({ "name": "ci", "description": "builds" })),
                robot(json!({ "name": "ci" })),
            ],
            "loses its description",
        ),
        (vec![upstream("1h".into()), upstream("2h".into())], ""),
        (
            vec![upstream("1h".into()), plain],
            "returns to the default of ttl",
        ),
    ])
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_release_that_fills_a_quota_is_warned_of() {
    let release_under = |limit| {
        let quota = json!({ "repositories": "prod/*", "limit": limit });
        vec![
            apply(Admin, "quota", &quota),
            Step::Release("shop/web:v1".to_owned(), "prod/api:live".to_owned()),
        ]
    };
    check(vec![
        (release_under("1002B"), "the quota rule prod/* becomes full"),
        (release_under("1003B"), ""),
    ])
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_release_passes_no_image_on_a_result_that_a_scan_will_replace() {
    let block = |pattern| {
        apply(
            Admin,
            "scan",
            &json!({ "repositories": pattern, "block": "high", "exempt": "robot:signer" }),
        )
    };
    let scan = |repository| Step::Scan {
        repository,
        image: 0,
        is_vulnerable: false,
    };
    let (mut world, _) = take(&[scan("sandbox"), block("shop/*")]).await;
    let file =
        json!({ "name": "r", "tag": [{ "source": "shop/web:v1", "target": "prod/api:v1" }] });
    let file = request(&file.to_string());
    let refusal = world
        .governance
        .apply_release(OPERATOR, &file)
        .await
        .unwrap_err();
    assert!(refusal.to_string().contains("is pending"), "{refusal}");
    let retag = Step::Release("shop/web:v1".to_owned(), "shop/web:live".to_owned());
    assert!(matches!(
        world.take(&retag).await,
        Outcome::Changed(plan) if plan.warnings.concat().contains("is pending")
    ));
    world.take(&scan("shop/web")).await;
    world
        .governance
        .apply_release(OPERATOR, &file)
        .await
        .unwrap();
}
