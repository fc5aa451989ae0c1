//! The warnings about new entries that cannot work, or that open more than they seem to.

use std::assert_matches;

use serde_json::{Value, json};

use crate::cases::{apply, grant};
use crate::guards::{check, file, scan, take, with};
use crate::steps::Actor::{Admin, Owner};
use crate::steps::{EXPIRED, Hook, Step};
use crate::world::OPERATOR;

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
async fn a_token_for_repositories_without_a_role_is_warned_of() {
    let (world, _) = take(&[grant("robot:ci", "push", "shop/*")]).await;
    let request = proto::admin::CreateTokenRequest {
        owner: "robot:ci".to_owned(),
        repositories: ["shop/web", "shpo/*", "*/web"].map(str::to_owned).into(),
        ..Default::default()
    };
    let warnings = world
        .admin
        .issue_token(OPERATOR, request)
        .await
        .unwrap()
        .warnings;
    assert_matches!(&warnings[..], [one] if one.contains("no role on shpo/*"), "{warnings:?}");
}

#[tokio::test(start_paused = true)]
async fn entries_that_cannot_work_or_that_open_a_door_are_warned_of() {
    let upstream = |more: Value| {
        apply(
            Admin,
            "upstream",
            &with(json!({ "name": "up", "url": "http://127.0.0.1:9" }), &more),
        )
    };
    let sync = json!({ "name": "b", "from": "https://127.0.0.1:9", "repositories": "lib/*", "prefix": "up" });
    let member = |name: &str| {
        apply(
            Admin,
            "membership",
            &json!({ "member": name, "group": "ops" }),
        )
    };
    let hook = Step::Webhook(Hook {
        action: "tag.*",
        format: "docker",
        repositories: Some("shpo/*"),
        has_header: false,
    });
    let new_team = "grant = [{subject='robot:bob', role='owner', repositories='new/*'}]
        quota = [{repositories='new/*', limit='1GB'}]";
    check(vec![
        (
            vec![
                Step::Push("shop/web", "live", 1),
                file("retention = [{repositories='shop/*', tags='v*', keep_tags='live'}]"),
            ],
            "can never keep a tag",
        ),
        (
            vec![upstream(json!({})), apply(Admin, "sync", &sync)],
            "is a cache",
        ),
        (
            vec![upstream(json!({})), grant("robot:ci", "push", "up/*")],
            "is a cache",
        ),
        (
            vec![upstream(json!({})), grant("robot:ci", "pull", "up/*")],
            "",
        ),
        (vec![upstream(json!({ "max_size": "200" }))], "with a unit"),
        (
            vec![scan(&json!({ "allow": "CVE-27=2099-01-01" }))],
            "not a valid finding ID",
        ),
        (vec![hook], "you may mean shop/*"),
        (vec![grant("authenticated", "admin", "*")], "every account"),
        (
            vec![scan(&json!({ "exempt": "authenticated" }))],
            "every account",
        ),
        (
            vec![
                member("robot:signer"),
                scan(&json!({ "exempt": "group:ops" })),
                member("robot:ci"),
            ],
            "robot:ci can now pull",
        ),
        (vec![file(new_team)], ""),
    ])
    .await;
}
