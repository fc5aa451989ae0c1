//! What a cached tag serves while its upstream cannot be used.

use std::assert_matches;
use std::sync::Arc;
use std::time::Duration;

use metadata::keep::{Reason, Reasons};
use metadata::view::MetadataView;
use metadata::{cached, query};
use mirror::cache::TagFreshness::{self, Current, Incomplete, Stale};
use mirror::cache::{Cache, Target};
use oci::{Digest, Reference, RepositoryName, Tag};
use registry::content::ContentError;
use serde_json::json;

use super::public::{Mode, Public};
use crate::content::{self, Content};
use crate::world::{OPERATOR, World, caller, name, request};

pub(super) const AMD64: usize = 0;
pub(super) const ARM64: usize = 1;
const DOWN: Mode = Mode::Page(502);

/// An index with two platforms.
pub(super) struct Build {
    pub(super) index: Content,
    pub(super) platforms: [Content; 2],
}

pub(super) struct Site {
    pub(super) public: Public,
    pub(super) world: World,
    cache: Arc<Cache>,
    target: Target,
}

pub(super) fn repository() -> RepositoryName {
    name("up/app")
}

pub(super) fn stable() -> Tag {
    Tag::parse("stable").unwrap()
}

impl Site {
    pub(super) async fn start(ttl: &str) -> Site {
        let (public, world) = (
            Public::start().await,
            World::start(Default::default()).await,
        );
        let upstream = json!({ "name": "up", "url": public.url, "ttl": ttl, "max_idle": "10d" });
        let document = request(&json!({ "upstream": [upstream] }).to_string());
        world.governance.apply(OPERATOR, &document).await.unwrap();
        let cache = world.cache.clone();
        let target = cache.cached_target(&repository()).unwrap().unwrap();
        Site {
            public,
            world,
            cache,
            target,
        }
    }

    pub(super) fn publish(&self, version: &str) -> Build {
        let platforms = ["amd64", "arm64"].map(|one| content::image(&format!("{version}{one}")));
        let index = content::index(&platforms, vec![AMD64, ARM64]);
        for platform in &platforms {
            self.public.publish("app", "platform", platform);
        }
        self.public.publish("app", "stable", &index);
        Build { index, platforms }
    }

    pub(super) async fn get(
        &self,
        reference: Reference,
    ) -> Result<(Digest, TagFreshness), ContentError> {
        let caller = caller();
        let found = self
            .cache
            .manifest_with_freshness(&caller, &self.target, &reference);
        let (found, freshness) = found.await?;
        Ok((found.value.0.digest, freshness))
    }

    pub(super) async fn resolve(&self) -> Result<(Digest, TagFreshness), ContentError> {
        self.get(Reference::Tag(stable())).await
    }

    pub(super) async fn wait_for(&self, is_done: impl Fn(&dyn MetadataView) -> bool) {
        for _ in 0..3000 {
            if is_done(&self.world.fixture.images.log.snapshot()) {
                return;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        panic!("the cache has not reached the expected state");
    }

    /// Resolves the tag, pulls some platforms, and waits until all of that is stored.
    pub(super) async fn pull(&self, build: &Build, platforms: &[usize]) {
        assert_eq!(self.resolve().await.unwrap().0, build.index.digest);
        self.wait_for(|view| stored_tag(view) == Some(build.index.digest))
            .await;
        for digest in platforms.iter().map(|at| build.platforms[*at].digest) {
            self.get(Reference::Digest(digest)).await.unwrap();
            self.wait_for(|view| is_stored(view, &digest)).await;
        }
    }

    pub(super) async fn in_outage(&self) -> Digest {
        self.public.set_mode(DOWN);
        let (digest, freshness) = self.resolve().await.unwrap();
        assert_eq!(freshness, Stale);
        self.public.set_mode(Mode::Up);
        digest
    }

    /// Lets days pass, and waits until eviction has deleted an image that was pulled before them.
    async fn age(&self, days: u32, still_used: &Build) {
        let unused = content::image(&format!("unused for {days} days"));
        self.public.publish("app", "unused", &unused);
        self.get(Reference::Digest(unused.digest)).await.unwrap();
        self.wait_for(|view| is_stored(view, &unused.digest)).await;
        for _ in 0..days {
            self.world.fixture.age(fixture::DAY);
            self.note_use(&still_used.index.digest);
        }
        self.wait_for(|view| !is_stored(view, &unused.digest)).await;
    }

    /// Records a pull directly, because the cache records one only every ten minutes of real time.
    fn note_use(&self, digest: &Digest) {
        let images = &self.world.fixture.images;
        let used = proto::resource::CachedManifest {
            used_unix_ms: self.world.fixture.now_ms(),
            used_log_time_ms: Some(query::time(&images.log.snapshot()).unwrap().0.0),
            is_fetched_ahead: false,
        };
        let record = format!("{}@{digest}", repository());
        images.apply(metadata::resource::put::<cached::Cached>(&record, used, None).unwrap());
    }
}

pub(super) fn stored_tag(view: &dyn MetadataView) -> Option<Digest> {
    let record = query::tag(view, &repository(), &stable()).unwrap();
    record.map(|record| record.digest)
}

pub(super) fn is_stored(view: &dyn MetadataView, digest: &Digest) -> bool {
    let record = query::manifest(view, &repository(), digest).unwrap();
    record.is_some()
}

/// Makes the upstream fail to deliver one platform of an image.
pub(super) fn withholding(build: &Build, platform: usize) -> Mode {
    Mode::Failing(
        "GET",
        build.platforms[platform].digest.to_string().leak(),
        404,
    )
}

#[tokio::test]
async fn the_earlier_image_is_kept_until_the_cache_has_fetched_every_platform_in_use() {
    let site = Site::start("0s").await;
    let old = site.publish("1");
    site.pull(&old, &[AMD64, ARM64]).await;
    let new = site.publish("2");
    site.pull(&new, &[]).await;
    assert_eq!(site.resolve().await, Ok((new.index.digest, Incomplete)));
    assert_eq!(site.in_outage().await, old.index.digest);

    site.public.set_mode(withholding(&new, ARM64));
    site.pull(&new, &[AMD64]).await;
    let view = site.world.fixture.images.log.snapshot();
    let repository = repository();
    let reasons = Reasons::of(&view, &repository).unwrap();
    assert_eq!(
        reasons.of_manifest(old.index.digest, 9).unwrap(),
        [Reason::EarlierImage(stable())]
    );
    assert_eq!(site.in_outage().await, new.index.digest);

    site.wait_for(|view| is_stored(view, &new.platforms[ARM64].digest))
        .await;
    assert_eq!(site.resolve().await, Ok((new.index.digest, Current)));
    let view = site.world.fixture.images.log.snapshot();
    assert!(
        cached::earlier_images(&view, &repository)
            .unwrap()
            .is_empty()
    );
}

#[tokio::test]
async fn a_slow_check_never_replaces_a_later_one() {
    let site = Site::start("0s").await;
    site.pull(&site.publish("1"), &[AMD64]).await;
    site.publish("2");
    site.public.set_mode(Mode::Slow);
    assert_matches!(site.resolve().await, Ok((_, Stale)));
    site.public.set_mode(Mode::Up);
    let newest = site.publish("3");
    site.pull(&newest, &[AMD64]).await;
    tokio::time::sleep(super::public::SLOW / 2).await;
    assert_eq!(site.in_outage().await, newest.index.digest);
}

#[tokio::test]
async fn a_slow_check_does_not_bring_back_a_withdrawn_tag() {
    let site = Site::start("0s").await;
    site.pull(&site.publish("1"), &[AMD64]).await;
    site.public.set_mode(Mode::Slow);
    assert_matches!(site.resolve().await, Ok((_, Stale)));
    site.public.set_mode(Mode::Up);
    site.public.withdraw("app", &stable());
    assert_matches!(site.resolve().await, Err(ContentError::NotFound(_)));
    tokio::time::sleep(super::public::SLOW / 2).await;
    assert_matches!(site.resolve().await, Err(ContentError::NotFound(_)));
}

#[tokio::test]
async fn a_remembered_outage_does_not_hide_what_another_node_has_pulled() {
    let mut site = Site::start("1h").await;
    let mut nodes = [(); 2].map(|()| site.world.fixture.cache(&site.world.registry));
    let old = site.publish("1");
    site.pull(&old, &[AMD64]).await;
    std::mem::swap(&mut site.cache, &mut nodes[0]);
    assert_eq!(site.in_outage().await, old.index.digest);
    std::mem::swap(&mut site.cache, &mut nodes[1]);
    let new = site.publish("2");
    site.pull(&new, &[AMD64]).await;
    std::mem::swap(&mut site.cache, &mut nodes[1]);
    assert_eq!(site.resolve().await.unwrap().0, new.index.digest);
}

#[tokio::test]
async fn a_platform_that_was_pulled_before_the_tag_moved_starts_the_prefetch() {
    let site = Site::start("0s").await;
    site.pull(&site.publish("1"), &[AMD64, ARM64]).await;
    let [amd64, arm64] = site.publish("2").platforms.map(|one| one.digest);
    site.get(Reference::Digest(amd64)).await.unwrap();
    site.wait_for(|view| is_stored(view, &amd64)).await;
    site.resolve().await.unwrap();
    site.wait_for(|view| is_stored(view, &arm64)).await;
}

#[tokio::test]
async fn a_platform_that_nobody_has_pulled_is_not_needed() {
    let site = Site::start("0s").await;
    site.pull(&site.publish("1"), &[AMD64]).await;
    let new = site.publish("2");
    site.pull(&new, &[AMD64]).await;
    assert_eq!(site.in_outage().await, new.index.digest);
}

#[tokio::test]
async fn the_ttl_does_not_hide_an_outage_while_the_image_is_incomplete() {
    let site = Site::start("1h").await;
    let old = site.publish("1");
    site.pull(&old, &[AMD64]).await;
    let new = site.publish("2");
    assert_eq!(site.resolve().await, Ok((old.index.digest, Current)));
    // A change of the upstream's settings ends the TTL.
    let upstream = json!({ "name": "up", "url": site.public.url, "ttl": "2h" });
    let document = request(&json!({ "upstream": [upstream] }).to_string());
    let applied = site.world.governance.apply(OPERATOR, &document);
    applied.await.unwrap();
    let target = site.cache.cached_target(&repository()).unwrap().unwrap();
    let site = Site { target, ..site };
    site.pull(&new, &[]).await;
    assert_eq!(site.in_outage().await, old.index.digest);
}

#[tokio::test]
async fn an_upstream_that_only_resolves_tags_cannot_be_used() {
    let modes = [
        Mode::Failing("GET", "/manifests/", 429),
        Mode::Failing("", "/blobs/", 503),
        Mode::Failing("", "/blobs/", 404),
        Mode::Failing("", "/blobs/", 200),
    ];
    for mode in modes {
        let site = Site::start("0s").await;
        let old = site.publish("1");
        site.pull(&old, &[AMD64]).await;
        let new = site.publish("2");
        site.pull(&new, &[]).await;
        site.public.set_mode(mode);
        drop(
            site.get(Reference::Digest(new.platforms[AMD64].digest))
                .await,
        );
        let mut tries = 0..3000;
        while site.resolve().await != Ok((old.index.digest, Stale)) {
            assert!(tries.next().is_some(), "{mode:?}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        site.public.set_mode(Mode::Up);
        assert_eq!(site.resolve().await, Ok((new.index.digest, Incomplete)));
    }
}

#[tokio::test]
async fn a_maintenance_page_is_an_outage_but_a_refusal_is_not() {
    let site = Site::start("0s").await;
    let build = site.publish("1");
    site.pull(&build, &[AMD64]).await;
    let (cache, digest) = (&site.cache, build.index.digest);
    for status in [200, 404, 405, 503] {
        site.public.set_mode(Mode::Page(status));
        assert_eq!(site.resolve().await, Ok((digest, Stale)), "{status}");
        assert_eq!(cache.tags(&site.target).await, Ok(None), "{status}");
    }
    for status in [200, 404] {
        site.public.set_mode(Mode::Page(status));
        assert_eq!(cache.referrers(&site.target, &digest).await, Ok(None));
        let uncached = site.get(Reference::parse("other").unwrap()).await;
        assert_matches!(uncached, Err(ContentError::Unavailable(_)));
    }
    for status in [401, 403] {
        site.public.set_mode(Mode::Page(status));
        assert_matches!(site.resolve().await, Err(ContentError::Denied(_)));
    }
    site.public.set_mode(Mode::Up);
    let referrers = cache.referrers(&site.target, &digest).await;
    assert_eq!(referrers, Ok(Some(Vec::new())));
}

#[tokio::test]
async fn an_upstream_recovers_after_its_token_endpoint_has_gone() {
    let site = Site::start("5m").await;
    let build = site.publish("1");
    site.public.set_mode(Mode::Challenging);
    assert_matches!(site.resolve().await, Err(ContentError::Unavailable(_)));
    site.public.set_mode(Mode::Up);
    assert_eq!(site.resolve().await, Ok((build.index.digest, Current)));
}

#[tokio::test]
async fn a_tag_that_was_reported_absent_stays_absent_after_a_restart() {
    let mut site = Site::start("0s").await;
    let build = site.publish("1");
    site.pull(&build, &[AMD64]).await;
    site.public.withdraw("app", &stable());
    assert_matches!(site.resolve().await, Err(ContentError::NotFound(_)));
    site.wait_for(|view| stored_tag(view).is_none()).await;

    site.cache = site.world.fixture.cache(&site.world.registry);
    site.public.set_mode(DOWN);
    assert_matches!(site.resolve().await, Err(ContentError::NotFound(_)));
    site.get(Reference::Digest(build.index.digest))
        .await
        .unwrap();

    site.public.set_mode(Mode::Up);
    site.pull(&site.publish("1"), &[AMD64]).await;
    assert_eq!(site.in_outage().await, build.index.digest);
}

#[tokio::test]
async fn a_tag_that_another_node_has_stored_since_is_not_absent() {
    let mut site = Site::start("0s").await;
    assert_matches!(site.resolve().await, Err(ContentError::NotFound(_)));
    let other = site.world.fixture.cache(&site.world.registry);
    let first = std::mem::replace(&mut site.cache, other);
    let build = site.publish("1");
    site.pull(&build, &[AMD64]).await;
    site.cache = first;
    assert_eq!(site.in_outage().await, build.index.digest);
}

#[tokio::test]
async fn an_outage_does_not_bring_back_a_tag_that_was_deleted_here() {
    let site = Site::start("0s").await;
    site.pull(&site.publish("1"), &[AMD64]).await;
    let (caller, repository, tag) = (caller(), repository(), stable());
    let any = metadata::command::Precondition::None;
    let deleted = site
        .world
        .registry
        .delete_tag(&caller, &repository, &tag, any);
    deleted.await.unwrap();
    site.public.set_mode(DOWN);
    assert_matches!(site.resolve().await, Err(ContentError::Unavailable(_)));
}

#[tokio::test]
async fn an_immutable_tag_never_falls_back() {
    let site = Site::start("0s").await;
    site.pull(&site.publish("1"), &[AMD64]).await;
    let new = site.publish("2");
    site.pull(&new, &[]).await;
    let rule = request("immutable = [{ repositories = 'up/*', tags = 'stable' }]");
    site.world.governance.apply(OPERATOR, &rule).await.unwrap();
    site.public.set_mode(DOWN);
    assert_eq!(site.resolve().await, Ok((new.index.digest, Current)));
    let stored = site.cache.stored(&site.target, &Reference::Tag(stable()));
    assert_eq!(stored, Ok(mirror::cache::Stored::Uncached));
}

#[tokio::test]
async fn eviction_keeps_the_earlier_image_until_its_platform_is_out_of_use() {
    let site = Site::start("0s").await;
    let old = site.publish("1");
    site.pull(&old, &[AMD64, ARM64]).await;
    let new = site.publish("2");
    site.pull(&new, &[]).await;
    site.age(11, &new).await;
    assert_eq!(site.in_outage().await, old.index.digest);

    site.pull(&new, &[AMD64]).await;
    site.age(12, &new).await;
    let arm64 = old.platforms[ARM64].digest;
    site.wait_for(|view| !is_stored(view, &arm64)).await;
    assert_eq!(site.in_outage().await, new.index.digest);
}
