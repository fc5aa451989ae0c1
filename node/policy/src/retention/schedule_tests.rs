//! Retention as a running service: its schedule, the clock, and the pulls that it records.

use std::time::Duration;

use fixture::{DAY, Fixture};
use metadata::ids::NodeId;
use metadata::testing::images::Images;
use proto::resource::RetentionRule;
use registry::content::Local;

use super::*;
use crate::{Options, Pull};

const INTERVAL_SECONDS: u64 = 10;
const WEEK_MS: u64 = 7 * 86_400_000;

fn start(fixture: &Fixture, rule: RetentionRule) -> Arc<Policies> {
    fixture
        .images
        .apply(resource::put::<Retentions>("app *", rule, None).unwrap());
    let local = Local {
        log: fixture.log(),
        registry: fixture.registry(),
        subject: String::new(),
    };
    let options = Options {
        retention_interval: Duration::from_secs(INTERVAL_SECONDS),
        pull_interval: Duration::from_secs(1),
        scanner: None,
    };
    let cache = fixture.cache(&local.registry);
    Policies::start(local, cache, options, &fixture.work)
}

/// Those of `tags` that the next scheduled run leaves.
async fn left<'a>(fixture: &Fixture, tags: &[&'a str]) -> Vec<&'a str> {
    fixture.pass(INTERVAL_SECONDS + 2).await;
    let (view, name) = (fixture.images.log.snapshot(), &fixture.images.name);
    let exists = |tag: &&str| {
        query::tag(&view, name, &Tag::parse(tag).unwrap())
            .unwrap()
            .is_some()
    };
    tags.iter().copied().filter(exists).collect()
}

#[tokio::test(start_paused = true)]
async fn a_tag_goes_once_its_age_has_passed_and_only_on_the_leader() {
    let fixture = Fixture::default();
    let rule = RetentionRule {
        pushed_within_ms: WEEK_MS,
        ..RetentionRule::default()
    };
    start(&fixture, rule);
    fixture.push("old");
    fixture.age(3 * DAY);
    fixture.push("new");
    fixture.age(4 * DAY - Duration::from_secs(60));
    assert_eq!(left(&fixture, &["old", "new"]).await, ["old", "new"]);

    fixture.images.log.set_leader(NodeId(2));
    fixture.age(Duration::from_secs(60));
    assert_eq!(left(&fixture, &["old", "new"]).await, ["old", "new"]);
    fixture.images.log.set_leader(NodeId(1));
    assert_eq!(left(&fixture, &["old", "new"]).await, ["new"]);
}

#[tokio::test(start_paused = true)]
async fn a_pull_keeps_a_tag_for_as_long_as_the_rule_says() {
    let fixture = Fixture::default();
    let rule = RetentionRule {
        pulled_within_ms: WEEK_MS,
        ..RetentionRule::default()
    };
    let (policies, tags) = (start(&fixture, rule), ["used", "idle"]);
    tags.iter().for_each(|tag| fixture.push(tag));
    assert_eq!(left(&fixture, &tags).await, tags);

    fixture.age(5 * DAY);
    let pull = Pull {
        repository: &fixture.images.name,
        digest: Images::digest("used"),
        upstream: None,
    };
    policies.admit(&pull).await.unwrap();
    assert_eq!(left(&fixture, &tags).await, tags);
    fixture.age(5 * DAY);
    assert_eq!(left(&fixture, &tags).await, ["used"]);
    fixture.age(5 * DAY);
    assert_eq!(left(&fixture, &tags).await, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn the_pull_that_fills_a_cache_counts_once_the_image_is_stored() {
    let fixture = Fixture::default();
    let rule = RetentionRule {
        pulled_within_ms: WEEK_MS,
        ..RetentionRule::default()
    };
    let (policies, tags) = (start(&fixture, rule), ["slow", "too-late"]);
    for (tag, seconds) in tags.into_iter().zip([600, 7200]) {
        let (repository, digest) = (&fixture.images.name, Images::digest(tag));
        let pull = Pull {
            repository,
            digest,
            upstream: None,
        };
        policies.admit(&pull).await.unwrap();
        fixture.jump(Duration::from_secs(seconds));
        fixture.pass(3).await;
        fixture.push(tag);
        fixture.pass(3).await;
        let key = metadata::policy::image_name(repository, &digest);
        let stored = resource::get::<metadata::policy::Pulls>(&fixture.images.log.snapshot(), &key);
        let count = stored.unwrap().map(|stored| stored.body.count);
        assert_eq!(count, (tag == "slow").then_some(1), "{tag}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_clock_that_jumps_ahead_deletes_nothing() {
    let fixture = Fixture::default();
    let rule = RetentionRule {
        pushed_within_ms: WEEK_MS,
        ..RetentionRule::default()
    };
    start(&fixture, rule);
    fixture.push("v1");
    fixture.jump(400 * DAY);
    assert_eq!(left(&fixture, &["v1"]).await, ["v1"]);
    fixture.age(8 * DAY);
    assert_eq!(left(&fixture, &["v1"]).await, [""; 0]);
}
