//! Plans, listings and retention on states of two sizes. The table of `metadata` does the same for commands and queries.

use std::sync::atomic::Ordering;

use admin::{Principal, Review, ReviewOptions, Reviewed as _};
use metadata::testing::images::Images;
use proto::admin::{ApplyRequest, ExplainImageRequest};
use serde_json::{Value, json};

use crate::world::{OPERATOR, World, request};

const SIZES: [usize; 2] = [20, 200];
const GROWTH_MAX: u64 = 13;

/// Each team has an owner, a robot that pulls from outside the team, a quota, and rules of both sides.
fn teams(prefix: &str, count: usize) -> Value {
    let each = |entry: &dyn Fn(&str, &str) -> Value| {
        Value::from_iter(
            (0..count).map(|at| entry(&format!("{prefix}{at}"), &format!("{prefix}{at}/*"))),
        )
    };
    let both = |lists: [Value; 2]| {
        Value::from_iter(
            lists
                .iter()
                .flat_map(|list| list.as_array().unwrap().clone()),
        )
    };
    json!({
        "robot": each(&|team, pattern| json!({ "name": format!("{team}.ci"), "team": pattern })),
        "grant": both([
            each(&|_, pattern| json!({ "subject": "group:platform", "role": "owner", "repositories": pattern })),
            each(&|team, _| json!({ "subject": format!("robot:{team}.ci"), "role": "pull", "repositories": "app" })),
        ]),
        "quota": each(&|_, pattern| json!({ "repositories": pattern, "limit": "1GB" })),
        "immutable": each(&|_, pattern| json!({ "repositories": pattern, "tags": "v*", "by_owner": true })),
        "retention": both([
            each(&|_, pattern| json!({ "repositories": pattern, "tags": "pr-*", "keep_last": 5, "by_owner": true })),
            each(&|_, pattern| json!({ "repositories": pattern, "tags": "tmp-*", "keep_last": 1 })),
        ]),
    })
}

/// All indexes of `app` list one platform, which has as many tags. An owner's set names the first index.
async fn crowded(size: usize) -> World {
    let fixture = fixture::Fixture::default();
    let images = &fixture.images;
    images.push(images.image("platform", &["layer"], &[]));
    for at in 0..size {
        images.push(images.index(&format!("index {at}"), &["platform"], &[&format!("b{at}")]));
        images.push(images.image("platform", &["layer"], &[&format!("p{at}")]));
    }
    let world = World::start(fixture).await;
    let rules = json!({
        "retention": [{ "repositories": "app", "keep_last": 0 }],
        "imageset": [{ "name": "app.deployed", "team": "app", "images": ["app:b0"] }],
    });
    for document in [teams("old", size), rules] {
        world
            .governance
            .apply(OPERATOR, &request(&document.to_string()))
            .await
            .unwrap();
    }
    world
}

async fn dry_run(world: &World, who: &Principal, document: &Value, prune: bool) {
    let review = Review::new(ReviewOptions {
        dry_run: true,
        ..ReviewOptions::default()
    });
    let request = ApplyRequest {
        prune,
        ..request(&document.to_string())
    };
    world
        .governance
        .reviewed(&review)
        .apply(who, &request)
        .await
        .unwrap_err();
    assert!(review.plan().unwrap().changed > 0);
}

async fn costs(size: usize) -> Vec<(&'static str, u64)> {
    let world = crowded(size).await;
    let mut costs = Vec::new();
    let mut count = |name| costs.push((name, world.steps.swap(0, Ordering::Relaxed)));
    let plan = async |who: &Principal, document: Value, prune| {
        dry_run(&world, who, &document, prune).await
    };
    let owner = Principal::Client(world.session(Some("ann")).await);
    count("setup");
    plan(OPERATOR, teams("new", size), false).await;
    count("a plan of new teams");
    plan(
        OPERATOR,
        json!({ "retention": [], "immutable": [], "quota": [] }),
        true,
    )
    .await;
    count("a plan that prunes");
    plan(
        OPERATOR,
        json!({ "retention": [{ "repositories": "*", "keep_last": 1 }] }),
        false,
    )
    .await;
    count("a plan of a rule for all");
    plan(
        OPERATOR,
        json!({ "imageset": [{ "name": "all", "images": ["app:p0"] }] }),
        false,
    )
    .await;
    count("a plan of a set");
    plan(
        &owner,
        json!({ "immutable": [{ "repositories": "shop/*" }] }),
        false,
    )
    .await;
    count("an owner's plan");
    world.governance.get(OPERATOR, &[]).await.unwrap();
    count("get");
    world.admin.namespaces(OPERATOR).await.unwrap();
    world.admin.namespace(OPERATOR, "old0/*").await.unwrap();
    count("namespaces");
    world.admin.robots(OPERATOR, None).await.unwrap();
    world.admin.grants(&owner, None).await.unwrap();
    count("accounts");
    let platform = ExplainImageRequest {
        repository: "app".to_owned(),
        reference: Images::digest("platform").to_string(),
        principal: String::new(),
    };
    world.governance.explain(OPERATOR, &platform).await.unwrap();
    count("explain");
    let run = world.governance.retain(OPERATOR, "", true).await.unwrap();
    // The owner's set keeps one tag.
    assert_eq!(run.deleted_tags, 2 * size as u64 - 1);
    count("a dry run of retention");
    costs
}

#[tokio::test(start_paused = true)]
async fn ten_times_the_teams_rules_and_indexes_cost_in_proportion() {
    let small = Box::pin(costs(SIZES[0])).await;
    let large = Box::pin(costs(SIZES[1])).await;
    let mut excess = Vec::new();
    for ((name, small), (_, large)) in small.into_iter().zip(large).skip(1) {
        assert!(small > 0, "{name} reads nothing");
        if large > small * GROWTH_MAX {
            excess.push(format!("{name}: {small} and {large} steps"));
        }
    }
    assert_eq!(excess, [""; 0]);
}
