//! Tests the warnings that protect unattended jobs, and checks that similar but harmless changes get no warning.

use admin::{Review, ReviewOptions, Reviewed as _};
use proto::admin::{ApplyRequest, Plan};
use serde_json::{Value, json};

use crate::cases::{apply, grant, set};
use crate::content::{IMAGES, KEYS};
use crate::steps::Actor::{Admin, Owner};
use crate::steps::{EXPIRED, Hook, Step};
use crate::world::{OPERATOR, Outcome, World, request};

const LIVE: &str = "CVE-1=2099-01-01";

/// Pushes and scans `shop/web:v1`, and then runs the steps. Returns the plan of the last step that has a plan.
async fn take(steps: &[Step]) -> (World, Plan) {
    let (mut world, mut last) = (World::scanning().await, Plan::default());
    let opening = [
        Step::Push("shop/web", "v1", 0),
        Step::ScanWithDatabase("shop/web", 0),
    ];
    for step in opening.iter().chain(steps) {
        match Box::pin(world.take(step)).await {
            Outcome::Refused => panic!("{step:?} was refused"),
            Outcome::Done => {}
            Outcome::Changed(plan) => last = plan,
        }
    }
    (world, last)
}

/// Checks that the last step of each row has exactly one warning with the given text, or none if the text is empty.
async fn check(table: Vec<(Vec<Step>, &str)>) {
    for (steps, wanted) in table {
        let warnings = take(&steps).await.1.warnings;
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
}

fn with(mut entry: Value, more: &Value) -> Value {
    entry
        .as_object_mut()
        .unwrap()
        .extend(more.as_object().unwrap().clone());
    entry
}

fn scan(more: &Value) -> Step {
    let rule = json!({ "repositories": "shop/*", "block": "high", "exempt": "robot:signer" });
    apply(Admin, "scan", &with(rule, more))
}

fn file(text: &str) -> Step {
    Step::Apply(Admin, text.to_owned())
}

#[tokio::test(start_paused = true)]
async fn a_weaker_scan_rule_is_warned_of() {
    let change = |before: Value, after: Value| vec![scan(&before), scan(&after)];
    let emptied = "scan = [{repositories='shop/*', block='high', exempt='robot:signer', allow=[]}]";
    check(vec![
        (
            change(json!({}), json!({ "allow": LIVE })),
            "new or longer allowance for CVE-1",
        ),
        (
            change(
                json!({ "allow": "CVE-1=2098-01-01" }),
                json!({ "allow": LIVE }),
            ),
            "longer allowance",
        ),
        (
            change(
                json!({ "allow": LIVE }),
                json!({ "allow": "CVE-1=2098-01-01" }),
            ),
            "",
        ),
        (
            change(json!({}), json!({ "ignore_unfixed": true })),
            "findings that have no fix",
        ),
        (change(json!({ "ignore_unfixed": true }), json!({})), ""),
        (
            change(json!({}), json!({ "exempt": "robot:signer,robot:ci" })),
            "now lets robot:ci pull",
        ),
        (change(json!({ "exempt": null }), json!({})), ""),
        (
            change(json!({ "every": "1h" }), json!({ "every": "2h" })),
            "less often than every 1h",
        ),
        (
            change(json!({ "every": "2h" }), json!({ "every": "1h" })),
            "",
        ),
        (change(json!({ "allow": EXPIRED }), json!({})), ""),
        (
            change(json!({ "allow": LIVE }), json!({ "allow": [] })),
            "loses its allow",
        ),
        (vec![scan(&json!({ "allow": LIVE })), file(emptied)], ""),
        (
            vec![
                file("scan = [{repositories='shop/*'}]"),
                Step::Remove(Admin, 0),
            ],
            "no longer scans",
        ),
    ])
    .await;
}

#[tokio::test(start_paused = true)]
async fn weaker_protection_of_the_other_kinds_is_warned_of() {
    let signature = |keys: &[usize]| {
        let keys = String::from_iter(keys.iter().map(|key| KEYS[*key].public().to_pem()));
        let rule = json!({ "repositories": "shop/*", "keys": keys, "required": true, "exempt": "robot:signer" });
        apply(Admin, "signature", &rule)
    };
    let robot = |claims: &str| {
        let entry = json!({ "name": "job", "issuer": "https://ci.invalid", "audience": "a", "claims": claims });
        apply(Admin, "robot", &entry)
    };
    let length = |least: u32| apply(Admin, "password-policy", &json!({ "min_length": least }));
    let sync = |more: Value| {
        let rule = json!({ "name": "b", "from": "https://127.0.0.1:9", "repositories": "lib/*", "overwrite": false });
        apply(Admin, "sync", &with(rule, &more))
    };
    check(vec![
        (
            vec![signature(&[0]), signature(&[1, 0])],
            "a key that it did not trust",
        ),
        (vec![signature(&[0, 1]), signature(&[1])], ""),
        (
            vec![robot("sub=a/b,ref=main"), robot("sub=a/b")],
            "without the claim ref=main",
        ),
        (
            vec![robot("sub=a/b"), robot("sub=a/*")],
            "without the claim sub=a/b",
        ),
        (vec![robot("sub=a/*"), robot("sub=a/b,ref=main")], ""),
        (vec![length(12), length(8)], "fewer than 12"),
        (vec![length(8), length(12)], ""),
        (
            vec![sync(json!({})), sync(json!({ "overwrite": true }))],
            "now overwrites",
        ),
        (
            vec![
                sync(json!({})),
                sync(json!({ "from": "http://127.0.0.1:9" })),
            ],
            "HTTPS",
        ),
        (vec![sync(json!({})), sync(json!({ "every": "1h" }))], ""),
    ])
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_name_that_cannot_match_is_warned_of_only_when_it_is_new() {
    let exempt = |subject: &str| vec![scan(&json!({ "exempt": subject }))];
    let retention = |keep_last: u32| {
        apply(
            Admin,
            "retention",
            &json!({ "repositories": "later/*", "keep_last": keep_last }),
        )
    };
    let sync = json!({ "name": "b", "from": "https://127.0.0.1:9", "repositories": "lib/*", "strip_prefix": "lob" });
    let owners = json!({ "subject": "robot:ci", "role": "pull", "repositories": "shop//*" });
    check(vec![
        (exempt("user:signer"), "write robot:signer"),
        (exempt("user:nobody"), "does not exist"),
        (exempt("group:nobody"), "has no members"),
        (exempt("external:ci"), "no token server"),
        (vec![scan(&json!({ "allow": EXPIRED }))], "has expired"),
        (
            vec![scan(&json!({ "allow": "CVE-2026-*=2099-01-01" }))],
            "is not a valid finding ID",
        ),
        (
            vec![scan(&json!({ "allow": "GHSA-ab12-cd34-ef56=2099-01-01" }))],
            "",
        ),
        (
            vec![
                scan(&json!({ "exempt": null })),
                scan(&json!({ "exempt": null, "every": "1h" })),
            ],
            "",
        ),
        (vec![retention(1)], "covers no repository"),
        (vec![retention(1), retention(2)], ""),
        (vec![apply(Admin, "sync", &sync)], "strips the prefix lob"),
        (vec![apply(Owner, "grant", &owners)], "can never match"),
        (vec![grant("robot:ci", "push", "later/*")], ""),
    ])
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_file_must_not_undo_a_command_silently() {
    let deploy = |tag: &str| Step::Deploy(format!("shop/web:{tag}"));
    let second = || Step::Push("shop/web", "v2", 1);
    check(vec![
        (vec![Step::Disable("ci"), file("disabled = []")], ""),
        (vec![Step::Disable("ci"), Step::Enable("ci")], ""),
        (vec![second(), deploy("v1"), deploy("v2")], ""),
        // Another team's image is due for deletion with or without this change.
        (
            vec![
                second(),
                set(Owner, &["shop/web:v1"]),
                apply(
                    Admin,
                    "retention",
                    &json!({ "repositories": "shop/*", "keep_last": 1 }),
                ),
                deploy("v2"),
            ],
            "",
        ),
        (
            vec![second(), deploy("v1"), set(Admin, &["shop/web:v2"])],
            "no longer keeps 1 image",
        ),
        (
            vec![
                second(),
                deploy("v1"),
                set(Admin, &["shop/web:v1", "shop/web:v2"]),
            ],
            "",
        ),
        (
            vec![
                second(),
                set(Admin, &["shop/web:v1"]),
                set(Admin, &["shop/web:v2"]),
            ],
            "",
        ),
        (
            vec![
                second(),
                set(Admin, &["shop/web:v1"]),
                deploy("v1"),
                set(Admin, &["shop/web:v2"]),
            ],
            "`imageset apply`",
        ),
    ])
    .await;
    let (world, _) = take(&[Step::Disable("ci"), scan(&json!({}))]).await;
    let prune = ApplyRequest {
        prune: true,
        dry_run: true,
        ..request("disabled = []")
    };
    let remarks = world
        .governance
        .apply(OPERATOR, &prune)
        .await
        .unwrap()
        .warnings;
    assert_eq!(remarks.len(), 2, "{remarks:?}");
    assert!(remarks[0].contains("this enables robot:ci"), "{remarks:?}");
    assert!(
        remarks[1].contains("pruned: scan, grant.") && remarks[1].contains("`scan = []`"),
        "{remarks:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn tokens_that_outlive_their_maker_and_lost_headers_are_warned_of() {
    let hook = |has_header| {
        Step::Webhook(Hook {
            action: "tag.*",
            format: "docker",
            repositories: None,
            has_header,
        })
    };
    check(vec![
        (
            vec![Step::MakeToken, Step::Disable("root")],
            "robot:root made 1 token",
        ),
        (vec![Step::MakeToken, Step::RemoveRoot], "of robot:ci"),
        (
            vec![Step::MakeToken, Step::Disable("ci"), Step::Disable("root")],
            "",
        ),
        (vec![Step::Disable("root")], ""),
        (
            vec![hook(true), hook(false)],
            "loses its header Authorization,",
        ),
        (vec![hook(true), hook(true)], ""),
    ])
    .await;
    let (world, _) = take(&[Step::MakeToken]).await;
    let patterns = ["*".to_owned()];
    let demoted = world
        .admin
        .remove_grants(OPERATOR, "robot:root", "admin", &patterns)
        .await;
    assert!(demoted.unwrap().warnings.concat().contains("made 1 token"));
}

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
        !is_made && plan.warnings.concat().contains("it has CVE-1"),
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

#[tokio::test(start_paused = true)]
async fn a_pull_of_a_platform_counts_for_its_index() {
    let untagged = [
        Step::Push("shop/web", "v2", 4),
        Step::DeleteTag("shop/web", "v2".to_owned()),
    ];
    let (mut world, _) = take(&untagged).await;
    let platform = policy::Pull {
        repository: &crate::world::name("shop/web"),
        digest: IMAGES[2].digest,
        upstream: None,
    };
    world.policies.admit(&platform).await.unwrap();
    let Outcome::Changed(plan) = world.take(&Step::DeleteUntagged).await else {
        panic!("the delete was refused");
    };
    assert!(
        plan.warnings
            .concat()
            .contains(&IMAGES[4].digest.to_string()),
        "{plan:?}"
    );
}
