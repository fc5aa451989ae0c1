//! What `explain` tells whom.

use std::assert_matches;

use admin::catalog::{Query, TagOrder};
use admin::{AdminError, Principal};
use proto::admin::{ExplainImageRequest, ImageExplanation};
use serde_json::json;
use storage::blob::BlobStore as _;

use crate::cases::{apply, grant, hand_over, require_key, set, take};
use crate::content::IMAGES;
use crate::steps::{Actor, Step};
use crate::world::World;

/// The caller is a robot, `operator` or `anonymous`.
async fn ask(
    world: &World,
    caller: &str,
    image: [&str; 2],
    principal: &str,
) -> admin::Result<ImageExplanation> {
    let caller = match caller {
        "operator" => Principal::Operator,
        "anonymous" => Principal::Client(world.session(None).await),
        robot => Principal::Client(world.session(Some(robot)).await),
    };
    let request = ExplainImageRequest {
        repository: image[0].to_owned(),
        reference: image[1].to_owned(),
        principal: principal.to_owned(),
    };
    world.governance.explain(&caller, &request).await
}

const V1: [&str; 2] = ["shop/web", "v1"];

#[tokio::test(start_paused = true)]
async fn a_caller_learns_only_what_their_role_shows_elsewhere() {
    let rule = json!({ "repositories": "s*", "keep_last": 3 });
    let steps = [
        set(Actor::Admin, &["shop/web:v1"]),
        set(Actor::Owner, &["shop/web:v1"]),
        apply(Actor::Admin, "retention", &rule),
        grant("anonymous", "pull", "shop/*"),
    ];
    let (world, _) = take(&steps).await;
    for (caller, names, holders, by) in [
        (
            "operator",
            &["deployed", "s* *", "shop.deployed", "v1"][..],
            1,
            "robot:reader",
        ),
        (
            "ann",
            &["", "s* *", "shop.deployed", "v1"],
            0,
            "robot:reader",
        ),
        ("reader", &["", "", "", "v1"], 0, "robot:reader"),
        ("anonymous", &["", "", "v1"], 0, ""),
    ] {
        let seen = ask(&world, caller, V1, "").await.unwrap();
        let mut shown = Vec::from_iter(seen.reasons.iter().map(|reason| reason.name.as_str()));
        shown.sort_unstable();
        assert_eq!(shown, names, "{caller}");
        assert_eq!(
            format!("{seen:?}").contains("deployed"),
            names.contains(&"shop.deployed"),
            "{caller}"
        );
        let storage = seen.storage.unwrap();
        assert_eq!(
            (storage.holders.len(), storage.blobs, storage.fewest_copies),
            (holders, 2, 1),
            "{caller}"
        );
        assert_eq!(seen.last_change.unwrap().by, by, "{caller}");
    }
    let refusal = ask(&world, "ann", ["prod/api", "v1"], "")
        .await
        .unwrap_err();
    assert_matches!(refusal, AdminError::Forbidden(_), "{refusal}");
}

#[tokio::test(start_paused = true)]
async fn owners_ask_as_their_own_robots_and_exemptions_count() {
    let steps = [
        hand_over(),
        grant("robot:deploy", "pull", "*"),
        grant("robot:signer", "create", "*"),
        require_key(0),
    ];
    let (world, _) = take(&steps).await;
    for (caller, principal, wanted) in [
        ("operator", "robot:signer", Some(["allowed", "refused"])),
        ("operator", "robot:bob", Some(["refused", "refused"])),
        ("operator", "", Some(["refused", "allowed"])),
        ("signer", "", Some(["allowed", "refused"])),
        ("ann", "robot:deploy", Some(["refused", "refused"])),
        ("ann", "robot:signer", None),
        ("ann", "robot:nobody", None),
        ("reader", "robot:deploy", None),
    ] {
        let seen = ask(&world, caller, V1, principal).await.ok();
        let verdicts = seen.map(|seen| [seen.pull, seen.push].map(Option::unwrap));
        let outcomes = verdicts
            .as_ref()
            .map(|both| both.each_ref().map(|one| one.outcome.as_str()));
        assert_eq!(outcomes, wanted, "{caller} as {principal}: {verdicts:?}");
        assert!(
            caller != "ann" || !format!("{verdicts:?}").contains("on *"),
            "{verdicts:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn it_says_who_deleted_an_image_and_that_a_blob_is_unreadable() {
    let (world, _) = take(&[
        Step::Push("shop/web", "v2", 1),
        Step::DeleteImage("shop/web", 0),
    ])
    .await;
    let digest = IMAGES[0].digest.to_string();
    for (caller, reference, state) in [
        ("reader", "v1", "deleted"),
        ("ann", &digest, "deleted"),
        ("reader", &digest, "absent"),
    ] {
        let seen = ask(&world, caller, ["shop/web", reference], "")
            .await
            .unwrap();
        assert_eq!(seen.state, state, "{caller} {reference}");
        let change = seen.last_change.map(|change| (change.by, change.unix_ms));
        assert_eq!(
            change,
            (state == "deleted").then(|| ("clusterctl".to_owned(), fixture::START_UNIX_MS))
        );
    }
    let layer = crate::content::digest_of(&IMAGES[1].blobs[1]);
    world
        .fixture
        .blobs
        .save_damaged(&[layer].into())
        .await
        .unwrap();
    let pull = ask(&world, "reader", ["shop/web", "v2"], "")
        .await
        .unwrap()
        .pull
        .unwrap();
    assert_eq!(pull.outcome, "refused");
    assert!(pull.reason.contains(&layer.to_string()), "{pull:?}");
}

#[tokio::test(start_paused = true)]
async fn the_list_of_tags_marks_what_a_set_names() {
    let by_digest = format!("shop/web@{}", IMAGES[1].digest);
    let steps = [
        Step::Push("shop/web", "v2", 1),
        Step::Push("shop/web", "v3", 2),
        set(Actor::Owner, &["shop/web:v1", &by_digest]),
    ];
    let (world, _) = take(&steps).await;
    let query = Query {
        limit: 10,
        ..Query::default()
    };
    let page = world
        .catalog
        .tags(&Principal::Operator, "shop/web", query, TagOrder::default())
        .await
        .unwrap();
    let marks = page
        .tags
        .iter()
        .map(|tag| tag.state.as_ref().unwrap().is_in_image_set);
    assert_eq!(Vec::from_iter(marks), [true, true, false]);
}

#[tokio::test(start_paused = true)]
async fn it_tells_retention_from_a_delete_and_a_name_from_an_account() {
    let rule = json!({ "repositories": "shop/*", "keep_last": 0 });
    let (world, _) = take(&[
        apply(Actor::Admin, "retention", &rule),
        Step::Retain(Actor::Admin),
    ])
    .await;
    let seen = ask(&world, "operator", V1, "user:ghost").await.unwrap();
    assert_eq!(seen.last_change.unwrap().action, "expired");
    assert!(seen.pull.unwrap().reason.contains("no local account"));
}
