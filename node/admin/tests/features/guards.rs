//! Tests the warnings that protect unattended jobs, and checks that similar but harmless changes get no warning.

use admin::{Review, ReviewOptions, Reviewed as _};
use proto::admin::{ApplyRequest, Plan};
use serde_json::{Value, json};

use crate::cases::{apply, assert_warned, grant, set};
use crate::content::{IMAGES, KEYS};
use crate::steps::Actor::{Admin, Owner};
use crate::steps::{EXPIRED, Hook, Step};
use crate::world::{OPERATOR, Outcome, World, request};

const LIVE: &str = "CVE-2026-1=2099-01-01";

/// Pushes and scans `shop/web:v1`, and then runs the steps. Returns the plan of the last step that has a plan.
pub(crate) async fn take(steps: &[Step]) -> (World, Plan) {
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
pub(crate) async fn check(table: Vec<(Vec<Step>, &str)>) {
    for (steps, wanted) in table {
        assert_warned(&steps, &take(&steps).await.1.warnings, wanted);
    }
}

pub(crate) fn with(mut entry: Value, more: &Value) -> Value {
    entry
        .as_object_mut()
        .unwrap()
        .extend(more.as_object().unwrap().clone());
    entry
}

pub(crate) fn scan(more: &Value) -> Step {
    let rule = json!({ "repositories": "shop/*", "block": "high", "exempt": "robot:signer" });
    apply(Admin, "scan", &with(rule, more))
}

pub(crate) fn file(text: &str) -> Step {
    Step::Apply(Admin, text.to_owned())
}

#[tokio::test(start_paused = true)]
async fn a_weaker_scan_rule_is_warned_of() {
    let change = |before: Value, after: Value| vec![scan(&before), scan(&after)];
    let emptied = "scan = [{repositories='shop/*', block='high', exempt='robot:signer', allow=[]}]";
    check(vec![
        (
            change(json!({}), json!({ "allow": LIVE })),
            "new or longer allowance for CVE-2026-1",
        ),
        (
            change(
                json!({ "allow": "CVE-2026-1=2098-01-01" }),
                json!({ "allow": LIVE }),
            ),
            "longer allowance",
        ),
        (
            change(
                json!({ "allow": LIVE }),
                json!({ "allow": "CVE-2026-1=2098-01-01" }),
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
        (
            change(json!({ "exempt": null }), json!({})),
            "now lets robot:signer pull",
        ),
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
            vec![
                sync(json!({})),
                sync(json!({ "from": "http://127.0.0.1:9" })),
            ],
            "",
        ),
        (
            vec![sync(json!({})), sync(json!({ "overwrite": true }))],
            "now overwrites",
        ),
        (
            vec![
                sync(json!({})),
                sync(json!({ "from": "http://127.0.0.1:10" })),
            ],
            "HTTPS",
        ),
        (vec![sync(json!({})), sync(json!({ "every": "1h" }))], ""),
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
}

#[tokio::test(start_paused = true)]
async fn pruning_names_the_accounts_that_it_enables_and_the_kinds_that_it_skips() {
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
    let patterns = ["*".to_owned()];
    let in_group = file("membership = [{member='robot:root', group='ops'}]");
    let (world, _) = take(&[Step::MakeToken, in_group, grant("group:ops", "admin", "*")]).await;
    for (subject, is_warned) in [("robot:root", false), ("group:ops", true)] {
        let removed = world
            .admin
            .remove_grants(OPERATOR, subject, "admin", &patterns)
            .await;
        assert_eq!(
            removed.unwrap().warnings.concat().contains("made 1 token"),
            is_warned
        );
    }
    let (world, _) = take(&[Step::MakeToken]).await;
    let demoted = world
        .admin
        .remove_grants(OPERATOR, "robot:root", "admin", &patterns)
        .await;
    assert!(demoted.unwrap().warnings.concat().contains("made 1 token"));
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
    // The node writes a first pull to the log at once, which must not count as the next step's change.
    tokio::time::sleep(std::time::Duration::from_secs(1)).await;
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

#[tokio::test(start_paused = true)]
async fn a_file_may_widen_a_rule_unless_that_weakens_it() {
    let signature =
        json!({ "keys": KEYS[0].public().to_pem(), "required": true, "exempt": "robot:signer" });
    let blocking = json!({ "block": "high", "every": "1h", "exempt": "robot:signer" });
    for (kind, entry, weaker) in [
        ("scan", &blocking, json!({ "block": "critical" })),
        ("scan", &blocking, json!({ "every": "2h" })),
        (
            "signature",
            &signature,
            json!({ "exempt": "robot:signer,robot:ci" }),
        ),
        (
            "quota",
            &json!({ "limit": "1GB" }),
            json!({ "limit": "2GB" }),
        ),
    ] {
        let rule = |pattern: &str| with(entry.clone(), &json!({ "repositories": pattern }));
        let (world, _) = take(&[apply(Admin, kind, &rule("shop/*"))]).await;
        for (wider, is_warned) in [(rule("sho*"), false), (with(rule("sho*"), &weaker), true)] {
            let file = ApplyRequest {
                prune: true,
                dry_run: true,
                ..request(&json!({ kind: [wider] }).to_string())
            };
            let remarks = world
                .governance
                .apply(OPERATOR, &file)
                .await
                .unwrap()
                .warnings;
            assert_eq!(
                remarks.concat().contains("no longer"),
                is_warned,
                "{remarks:?}"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_owner_does_not_learn_the_name_of_an_administrators_set() {
    let (world, _) = take(&[set(Admin, &["shop/web:v1"])]).await;
    for (actor, is_named) in [(Admin, true), (Owner, false)] {
        let review = Review::new(ReviewOptions {
            dry_run: true,
            ..ReviewOptions::default()
        });
        let (catalog, who) = (
            world.catalog.reviewed(&review),
            world.principal(actor).await,
        );
        catalog
            .delete_tag(&who, "shop/web", "v1")
            .await
            .unwrap_err();
        let warning = review.plan().unwrap().warnings.concat();
        assert!(warning.contains("names shop/web:v1"), "{warning}");
        assert_eq!(warning.contains("deployed"), is_named, "{warning}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_operator_is_warned_of_disabling_the_last_administrator() {
    let (world, _) = take(&[]).await;
    let patterns = ["*".to_owned()];
    world
        .admin
        .remove_grants(OPERATOR, "robot:boss", "admin", &patterns)
        .await
        .unwrap();
    let removed = world.admin.remove_account(OPERATOR, "robot:root").await;
    assert!(
        removed
            .unwrap()
            .warnings
            .concat()
            .contains("the last administrator")
    );
}

#[tokio::test(start_paused = true)]
async fn a_run_keeps_a_platform_that_an_owners_set_names() {
    let steps = vec![
        Step::Push("shop/web", "v2", 4),
        set(Owner, &[&format!("shop/web@{}", IMAGES[2].digest)]),
        Step::DeleteTag("shop/web", "v2".to_owned()),
        file("retention = [{repositories='shop/*', untagged='1h'}]"),
        // The first run starts the recording of pulls.
        Step::Retain(Admin),
        Step::Wait,
        Step::Retain(Admin),
    ];
    let (world, plan) = take(&steps).await;
    assert_eq!(plan.warnings, [""; 0]);
    let (view, name) = (
        world.fixture.images.log.snapshot(),
        crate::world::name("shop/web"),
    );
    assert!(
        metadata::query::manifest(&view, &name, &IMAGES[2].digest)
            .unwrap()
            .is_some()
    );
}

#[tokio::test(start_paused = true)]
async fn requiring_signatures_is_no_harm_even_if_retention_will_delete_one() {
    let rule =
        json!({ "repositories": "shop/*", "keys": KEYS[0].public().to_pem(), "required": true });
    let (_, plan) = take(&[
        Step::Push("shop/web", "index", 4),
        Step::Sign {
            repository: "shop/web",
            image: 4,
            key: 0,
            is_referrer: false,
        },
        Step::Push("shop/web", "platform", 2),
        file("retention = [{repositories='shop/*', tags='index', keep_last=0}]"),
        apply(Admin, "signature", &rule),
    ])
    .await;
    assert!(
        plan.warnings.concat().contains("deletes a signed index"),
        "{plan:?}"
    );
    assert_eq!(plan.harms, [""; 0]);
}
