//! What image sets and sync rules fetch and keep within one cluster.

use metadata::command::{ChangeResources, Command};
use metadata::imageset;
use oci::{Digest, Tag};
use proto::admin::ApplyImageSetRequest;
use proto::resource::SetMember;
use serde_json::json;

use super::public::{Mode, Public};
use super::site::Site;
use super::{await_pruning, eventually};
use crate::content;
use crate::world::OPERATOR;

/// Starts a site that caches a registry as `up`, and checks a tag there on every pull.
async fn start() -> (Public, Site) {
    let (public, site) = (Public::start().await, Site::start().await);
    let upstream = json!({ "name": "up", "url": public.url, "ttl": "0s" });
    site.configure("upstream", upstream).await;
    (public, site)
}

/// Saves the set `plant` without waiting for its images.
async fn save(site: &Site, images: &[String], platform: Option<&str>) {
    let request = ApplyImageSetRequest {
        name: "plant".to_owned(),
        images: images.to_vec(),
        platforms: Vec::from_iter(platform.map(str::to_owned)),
        ..ApplyImageSetRequest::default()
    };
    let saved = site.world.governance.apply_image_set(OPERATOR, &request);
    saved.await.unwrap();
}

async fn fetch(site: &Site, images: &[String], platform: Option<&str>) {
    save(site, images, platform).await;
    eventually("the set is fetched", async || {
        site.sets().await[0].is_finished
    })
    .await;
    assert_eq!(site.sets().await[0].failed, 0);
}

async fn await_stored(site: &Site, repository: &str, digest: Digest) {
    eventually("the image is stored", async || {
        site.has_manifest(repository, &digest)
    })
    .await;
}

#[tokio::test]
async fn a_tag_that_the_upstream_withdraws_is_still_served() {
    let (public, site) = start().await;
    let [kept, other] = ["kept", "other"].map(|tag| {
        let image = content::image(tag);
        public.publish("app", tag, &image);
        image.digest
    });
    fetch(&site, &["up/app:kept".to_owned()], None).await;
    assert_eq!(site.get("up/app", None, "other").await, Some(other));
    await_stored(&site, "up/app", other).await;
    for tag in ["kept", "other"] {
        public.withdraw("app", &Tag::parse(tag).unwrap());
    }
    assert_eq!(site.get("up/app", None, "kept").await, Some(kept));
    assert_eq!(site.get("up/app", None, "other").await, None);
}

#[tokio::test]
async fn a_tag_that_a_pull_moves_gets_the_platforms_of_the_set() {
    let (public, site) = start().await;
    let publish = |version: &str| {
        let platforms = ["amd64", "arm64"].map(|one| content::image(&format!("{version}{one}")));
        for platform in &platforms {
            public.publish("app", "platform", platform);
        }
        let index = content::index(&platforms, vec![0, 1]);
        public.publish("app", "v1", &index);
        (index.digest, platforms.map(|one| one.digest))
    };
    publish("1");
    fetch(&site, &["up/app:v1".to_owned()], Some("linux/arm64")).await;
    let (index, [amd64, arm64]) = publish("2");
    assert_eq!(site.get("up/app", None, "v1").await, Some(index));
    await_stored(&site, "up/app", arm64).await;
    assert!(!site.has_manifest("up/app", &amd64));
}

#[tokio::test]
async fn a_new_image_is_fetched_before_the_others_are_resolved_again() {
    let (public, site) = start().await;
    let [old, new] = ["a", "z"].map(content::image);
    // The set has more images than it fetches at once, and all of them sort before the new one.
    let mut images = Vec::from_iter((1..=12).map(|number| {
        public.publish("a", &format!("v{number}"), &old);
        format!("up/a:v{number}")
    }));
    fetch(&site, &images, None).await;
    public.publish("z", "v1", &new);
    public.set_mode(Mode::Hanging("/a/"));
    images.push("up/z:v1".to_owned());
    save(&site, &images, None).await;
    await_stored(&site, "up/z", new.digest).await;
    assert_eq!(public.abandoned(), 0, "the new image waited for a timeout");
}

/// Two sync rules that prune have copied `app:v1`, and the source of the rule `first` has deleted the tag since.
/// Returns the source of the rule `second`.
async fn drop_at_first_source(site: &Site) -> Public {
    let (first, second) = (Public::start().await, Public::start().await);
    let shared = content::image("shared");
    site.start_sync();
    for (rule, source) in [("first", &first), ("second", &second)] {
        source.publish("app", "v1", &shared);
        // A rule prunes nothing if its source has no tag left.
        source.publish("app", rule, &content::image(rule));
        source.list_tags("app", &[rule, "v1"]);
        add_rule(site, rule, source, "app").await;
        site.sync(rule).await;
    }
    drop_tag(site, "first", &first).await;
    assert_eq!(site.get("app", None, "v1").await, Some(shared.digest));
    second
}

async fn add_rule(site: &Site, rule: &str, source: &Public, repository: &str) {
    let entry =
        json!({ "name": rule, "from": source.url, "repositories": [repository], "prune": true });
    site.configure("sync", entry).await;
}

async fn drop_tag(site: &Site, rule: &str, source: &Public) {
    source.withdraw("app", &Tag::parse("v1").unwrap());
    source.list_tags("app", &[rule]);
    site.sync(rule).await;
}

#[tokio::test]
async fn a_tag_of_two_rules_goes_once_both_sources_have_deleted_it() {
    let site = Site::start().await;
    let second = drop_at_first_source(&site).await;
    drop_tag(&site, "second", &second).await;
    await_pruning(async || site.get("app", None, "v1").await.is_none()).await;
}

#[tokio::test]
async fn a_tag_of_two_rules_goes_once_the_other_rule_is_narrowed() {
    let site = Site::start().await;
    let second = drop_at_first_source(&site).await;
    add_rule(&site, "second", &second, "none").await;
    await_pruning(async || site.get("app", None, "v1").await.is_none()).await;
}

#[tokio::test]
async fn the_members_of_sets_that_were_removed_right_after_their_import_are_cleared() {
    let site = Site::start().await;
    let log = &site.world.fixture.images.log;
    let mut change = ChangeResources::default();
    for name in [("hq.a", "one"), ("hq.a", "two"), ("hq.a-b", "one")] {
        let member = SetMember {
            repository: "app".to_owned(),
            digest: content::image("app").digest.to_string(),
            is_imported: true,
            ..SetMember::default()
        };
        let view = log.snapshot();
        imageset::change_member(&view, name, |_| Ok(Some(member)), &mut change).unwrap();
    }
    log.apply(Command::ChangeResources(change)).unwrap();
    eventually("the members are cleared", async || {
        let view = log.snapshot();
        ["hq.a", "hq.a-b"]
            .iter()
            .all(|set| imageset::members(&view, set).unwrap().is_empty())
    })
    .await;
}

#[tokio::test]
async fn a_sets_tag_falls_back_to_its_digest_while_the_new_image_is_incomplete() {
    let (public, site) = start().await;
    let publish = |version: &str| {
        let platforms = ["amd64", "arm64"].map(|one| content::image(&format!("{version}{one}")));
        let index = content::index(&platforms, vec![0, 1]);
        public.publish("app", "platform", &platforms[0]);
        public.publish("app", "stable", &index);
        (index.digest, platforms)
    };
    let (old, platforms) = publish("1");
    public.publish("app", "platform", &platforms[1]);
    fetch(&site, &["up/app:stable".to_owned()], None).await;
    let (cache, tag) = (&site.world.cache, oci::Reference::parse("stable").unwrap());
    let target = cache.cached_target(&crate::world::name("up/app"));
    let (target, caller) = (target.unwrap().unwrap(), crate::world::caller());
    let resolve = async || {
        cache
            .manifest(&caller, &target, &tag)
            .await
            .unwrap()
            .value
            .0
            .digest
    };

    let (new, platforms) = publish("2");
    assert_eq!(resolve().await, new);
    await_stored(&site, "up/app", platforms[0].digest).await;
    public.set_mode(Mode::Page(502));
    assert_eq!(resolve().await, old);
}
