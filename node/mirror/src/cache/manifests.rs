//! Manifests: fetched at once, and stored when their blobs are in. Tags are checked by HEAD after their time to live.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::{StreamExt as _, TryStreamExt as _, stream};
use metadata::ids::LogIndex;
use metadata::imageset::Keepers;
use metadata::policy::{self, Immutables};
use metadata::resource;
use oci::{Digest, MediaType, Reference, RepositoryName};
use proto::mirror::{FetchRequest, FetchedManifest};
use proto::resource::CachedManifest;
use quick_cache::Weighter;
use quick_cache::sync::Cache as Lru;
use registry::{Caller, ManifestInfo, Seen};
use runtime::Age as _;
use tokio::sync::{Semaphore, oneshot};
use tokio::time::timeout;

use super::upstreams::Cached;
use super::{Cache, LOOKUPS, Target};
use crate::error::optional;
use crate::store::{Destination as _, Document, Source as _};
use crate::{MirrorError, Result};

const REMEMBERED: usize = 16_384;
/// For manifests that are not stored yet, and again for those that wait for their blobs.
const PENDING_BYTES: usize = 16 << 20;
/// How long a pull waits for the check of a tag that could be served stale.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a stale tag is served before the upstream is tried again, and a pending manifest before it is stored again.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// How exactly the time of a pull is recorded, so that pulls cost few log entries.
const USE_RESOLUTION: Duration = Duration::from_secs(600);
const BLOBS_AT_ONCE: usize = 3;
const IMAGES_AT_ONCE: usize = 8;

/// With the upstream's revision, so that new settings apply at once.
type Key = (RepositoryName, Option<LogIndex>, String);

#[derive(Clone)]
struct BySize;

impl Weighter<Key, Document> for BySize {
    fn weight(&self, _: &Key, document: &Document) -> u64 {
        document.body.len() as u64 + 512
    }
}

pub(super) struct State {
    /// What a tag pointed to upstream, and until when that is believed.
    tags: Lru<Key, (Digest, Instant)>,
    /// Where each tag of an image set was last seen stored.
    kept: Lru<Key, Digest>,
    pending: Lru<Key, Document, BySize>,
    /// When storing a reference began, and for which digest.
    storing: Lru<Key, (Digest, Instant)>,
    uses: Lru<Key, Instant>,
    images: Semaphore,
    queue: Arc<Semaphore>,
}

impl Default for State {
    fn default() -> State {
        State {
            tags: Lru::new(REMEMBERED),
            kept: Lru::new(REMEMBERED),
            pending: Lru::with_weighter(64, PENDING_BYTES as u64, BySize),
            storing: Lru::new(REMEMBERED),
            uses: Lru::new(REMEMBERED),
            images: Semaphore::new(IMAGES_AT_ONCE),
            queue: Arc::new(Semaphore::new(PENDING_BYTES)),
        }
    }
}

fn key(target: &Target, reference: &dyn ToString) -> Key {
    (
        target.local.clone(),
        target.upstream.revision,
        reference.to_string(),
    )
}

impl Cache {
    /// A manifest from the cache, or else from the upstream.
    pub async fn manifest(
        self: &Arc<Self>,
        caller: &Caller,
        target: &Target,
        reference: &Reference,
    ) -> Result<Seen<(ManifestInfo, bytes::Bytes)>> {
        self.follow_sets(target, reference)?;
        let tag = key(target, reference);
        let fresh = || {
            self.manifests
                .tags
                .get(&tag)
                .filter(|(_, until)| runtime::now() < *until)
        };
        if let Some(digest) = reference.digest().copied().or_else(|| Some(fresh()?.0)) {
            let stored = self
                .local
                .registry
                .manifest(caller, &target.local, &Reference::Digest(digest))
                .await;
            if let Some(stored) = optional(stored.map_err(MirrorError::from))? {
                LOOKUPS.add([&target.upstream.name, "hit"], 1);
                self.note_use(target, &digest);
                return Ok(stored);
            }
        }
        let Document {
            digest,
            media_type,
            body,
        } = self.ask_owner(target, reference).await?;
        let info = ManifestInfo {
            digest,
            media_type,
            size_bytes: body.len() as u64,
        };
        Ok(Seen {
            revision: self.local.look(|view| Ok(view.applied()))?,
            value: (info, self.local.registry.memory().hold(body)?),
        })
    }

    async fn ask_owner(
        self: &Arc<Self>,
        target: &Target,
        reference: &Reference,
    ) -> Result<Document> {
        let request = FetchRequest {
            repository: target.local.to_string(),
            reference: reference.to_string(),
            waits: false,
        };
        for owner in self.owners(target, target.local.as_str())? {
            let Some(reply) = self.peers.manifest(owner, request.clone()).await else {
                continue;
            };
            if let Some(failure) = reply.failure {
                return Err(failure.into());
            }
            let digest = Digest::parse(&reply.digest)?;
            if reference.tag().is_some() {
                self.manifests.tags.insert(
                    key(target, reference),
                    (
                        digest,
                        runtime::now() + Duration::from_millis(reply.fresh_ms),
                    ),
                );
            }
            return Ok(Document {
                digest,
                media_type: MediaType::parse(&reply.media_type)?,
                body: reply.body,
            });
        }
        Ok(self.fetch_manifest(target, reference).await?.0)
    }

    /// The owner's side of a forwarded miss. `None` if this node does not know the upstream.
    pub async fn serve_manifest(
        self: &Arc<Self>,
        request: &FetchRequest,
    ) -> Option<FetchedManifest> {
        let (target, reference) = (
            self.target(&request.repository).ok()??,
            Reference::parse(&request.reference).ok()?,
        );
        Some(match self.fetch_manifest(&target, &reference).await {
            Ok((document, fresh)) => FetchedManifest {
                digest: document.digest.to_string(),
                media_type: document.media_type.as_str().to_owned(),
                body: document.body,
                fresh_ms: u64::try_from(fresh.as_millis()).unwrap_or(0),
                failure: None,
            },
            Err(error) => FetchedManifest {
                failure: Some(error.into()),
                ..FetchedManifest::default()
            },
        })
    }

    /// Also returns how much longer a tag needs no check.
    async fn fetch_manifest(
        self: &Arc<Self>,
        target: &Target,
        reference: &Reference,
    ) -> Result<(Document, Duration)> {
        let (digest, until) = match reference {
            Reference::Digest(digest) => (*digest, runtime::now()),
            Reference::Tag(_) => {
                self.follow_sets(target, reference)?;
                let tag = key(target, reference);
                let expired = self
                    .manifests
                    .tags
                    .remove_if(&tag, |(_, until)| *until <= runtime::now());
                let check =
                    self.check_tag(target, reference, expired.map(|(_, (digest, _))| digest));
                self.manifests.tags.get_or_insert_async(&tag, check).await?
            }
        };
        let document = self.document(target, digest).await?;
        if optional(self.local.resolve(&target.local, reference).await)? == Some(digest) {
            self.note_use(target, &digest);
        } else {
            self.store_later(target, reference, &document);
        }
        Ok((document, until.saturating_duration_since(runtime::now())))
    }

    /// What the tag points to upstream, with that manifest at hand.
    async fn ask_upstream(&self, target: &Target, tag: &Reference) -> Result<Digest> {
        let remote = self.remote(&target.upstream)?;
        let digest = self.observe(&target.upstream, remote.resolve(&target.remote, tag).await)?;
        // Docker Hub limits GET and not HEAD, so the tag may move to what cannot be had.
        self.document(target, digest).await.map(|_| digest)
    }

    async fn document(&self, target: &Target, digest: Digest) -> Result<Document> {
        let reference = Reference::Digest(digest);
        if let Some(stored) = optional(self.local.manifest(&target.local, &reference).await)? {
            return Ok(stored);
        }
        let download = async {
            LOOKUPS.add([&target.upstream.name, "miss"], 1);
            let remote = self.remote(&target.upstream)?;
            self.observe(
                &target.upstream,
                remote.manifest(&target.remote, &reference).await,
            )
        };
        self.manifests
            .pending
            .get_or_insert_async(&key(target, &digest), download)
            .await
    }

    pub(super) fn is_immutable(&self, target: &Target, tag: &Reference) -> Result<bool> {
        let rules = self
            .local
            .look(|view| policy::matching::<Immutables>(view, &target.local))?;
        Ok(tag
            .tag()
            .is_some_and(|tag| policy::immutable_by(&rules, tag).is_some()))
    }

    /// Every node serves what an image set has just resolved, although the tag's time to live has not passed.
    fn follow_sets(&self, target: &Target, reference: &Reference) -> Result<()> {
        let Some(tag) = reference.tag() else {
            return Ok(());
        };
        let kept = self
            .local
            .look(|view| match Keepers::of(view, &target.local)?.tag(tag)? {
                Some(_) => metadata::query::tag(view, &target.local, tag),
                None => Ok(None),
            })?;
        let (state, slot) = (&self.manifests, key(target, reference));
        if let Some(record) = kept.filter(|record| state.kept.get(&slot) != Some(record.digest)) {
            state
                .tags
                .remove_if(&slot, |(digest, _)| *digest != record.digest);
            state.kept.insert(slot, record.digest);
        }
        Ok(())
    }

    /// Checks a tag upstream whatever its time to live, and never falls back to a stale one.
    pub(super) async fn resolve_now(
        self: &Arc<Self>,
        target: &Target,
        reference: &Reference,
    ) -> Result<Digest> {
        if let Reference::Digest(digest) = reference {
            return self.document(target, *digest).await.map(|_| *digest);
        }
        if self.is_immutable(target, reference)? {
            return Ok(self.check_tag(target, reference, None).await?.0);
        }
        let digest = self.ask_upstream(target, reference).await?;
        let until = runtime::now() + Duration::from_millis(target.upstream.settings.ttl_ms);
        self.manifests
            .tags
            .insert(key(target, reference), (digest, until));
        Ok(digest)
    }

    /// `last` may be newer than the stored tag, but only the stored one is sure to be complete.
    async fn check_tag(
        self: &Arc<Self>,
        target: &Target,
        tag: &Reference,
        last: Option<Digest>,
    ) -> Result<(Digest, Instant)> {
        let (ttl, name) = (
            Duration::from_millis(target.upstream.settings.ttl_ms),
            &target.upstream.name,
        );
        let stored = optional(self.local.resolve(&target.local, tag).await)?;
        if let Some(digest) = stored
            && self.is_immutable(target, tag)?
        {
            return Ok((digest, runtime::now() + ttl));
        }
        let Some(stale) = stored.or(last) else {
            return Ok((self.ask_upstream(target, tag).await?, runtime::now() + ttl));
        };
        let ((sender, checked), cache, of, reference) = (
            oneshot::channel(),
            self.clone(),
            target.clone(),
            tag.clone(),
        );
        // It outlasts the wait, or a slow upstream would leave the tag stale for ever.
        self.work.background("check a tag", async move {
            if let Err(Ok(digest)) = sender.send(cache.ask_upstream(&of, &reference).await) {
                cache.manifests.tags.insert(
                    key(&of, &reference),
                    (digest, runtime::now() + ttl.max(CHECK_TIMEOUT)),
                );
            }
        });
        let checked = timeout(CHECK_TIMEOUT, checked)
            .await
            .ok()
            .and_then(|checked| checked.ok());
        match checked.unwrap_or_else(|| Err(MirrorError::unavailable("timed out"))) {
            Ok(digest) => {
                LOOKUPS.add([name, "checked"], 1);
                Ok((digest, runtime::now() + ttl))
            }
            Err(error) if error.is_retryable() => {
                tracing::warn!(repository = %target.local, %tag, %error, "failed to check a tag upstream; serving the cached one");
                LOOKUPS.add([name, "stale"], 1);
                Ok((stale, runtime::now() + ttl.min(RETRY_INTERVAL)))
            }
            Err(error) => {
                // It was allowed before, so the login has probably expired.
                if matches!(error, MirrorError::Denied(_)) {
                    self.warn(&target.upstream, &error);
                }
                // An image set keeps a tag that the upstream has withdrawn.
                match stored.zip(self.local.registry.keeper(&target.local, tag)?) {
                    Some((digest, _)) => Ok((digest, runtime::now() + ttl)),
                    None => Err(error),
                }
            }
        }
    }

    /// Whatever fails or does not fit the queue is tried again by a later pull.
    fn store_later(self: &Arc<Self>, target: &Target, reference: &Reference, document: &Document) {
        let (state, slot) = (&self.manifests, key(target, reference));
        let weight = u32::try_from(document.body.len() + 4096).unwrap_or(u32::MAX);
        let is_under_way = state.storing.get(&slot).is_some_and(|(digest, since)| {
            digest == document.digest && since.age() < RETRY_INTERVAL
        });
        let (false, Ok(room)) = (
            is_under_way,
            state.queue.clone().try_acquire_many_owned(weight),
        ) else {
            return;
        };
        state
            .storing
            .insert(slot.clone(), (document.digest, runtime::now()));
        let (cache, target, reference, document) = (
            self.clone(),
            target.clone(),
            reference.clone(),
            document.clone(),
        );
        self.work.background("cache an image", async move {
            if let Err(error) = cache.store(&target, &reference, &document).await {
                tracing::warn!(repository = %target.local, %reference, %error, "failed to cache an image");
            }
            cache.manifests.storing.remove(&slot);
            drop(room);
        });
    }

    /// An image is stored whole, also the layers that its first client had already, so that it outlasts the upstream.
    pub(super) async fn store(
        self: &Arc<Self>,
        target: &Target,
        reference: &Reference,
        document: &Document,
    ) -> Result<()> {
        let blobs: Vec<Digest> = document.parse()?.blobs().map(|blob| blob.digest).collect();
        if !blobs.is_empty() {
            let _turn = self.manifests.images.acquire().await;
            let fetches = stream::iter(blobs)
                .map(|digest| async move { self.blob(target, &digest, true).await.map(drop) });
            fetches
                .buffer_unordered(BLOBS_AT_ONCE)
                .try_collect::<()>()
                .await?;
        }
        if !self
            .table()?
            .entries
            .iter()
            .any(|entry| entry.name == target.upstream.name)
        {
            return Ok(());
        }
        // First, or the repository would pass for a pushed one.
        self.record_use(target, &document.digest).await?;
        let has_moved = self
            .manifests
            .tags
            .get(&key(target, reference))
            .is_some_and(|(digest, _)| digest != document.digest);
        let tag = reference.tag().filter(|_| !has_moved);
        self.writer(&target.upstream.name)
            .put_manifest(&target.local, document, tag)
            .await
    }

    fn note_use(self: &Arc<Self>, target: &Target, digest: &Digest) {
        let resolution = match target.upstream.settings.max_idle_ms {
            0 => USE_RESOLUTION,
            idle_ms => USE_RESOLUTION.min(Duration::from_millis(idle_ms / 10)),
        };
        let slot = key(target, digest);
        if self
            .manifests
            .uses
            .get(&slot)
            .is_some_and(|noted| noted.age() < resolution)
        {
            return;
        }
        self.manifests.uses.insert(slot, runtime::now());
        let (cache, target, digest) = (self.clone(), target.clone(), *digest);
        // A lost note makes the image look older than it is, and no more.
        self.work.background("note a pull", async move {
            drop(cache.record_use(&target, &digest).await)
        });
    }

    pub(crate) async fn record_use(&self, target: &Target, digest: &Digest) -> Result<()> {
        let used = CachedManifest {
            used_unix_ms: self.now_ms(),
            used_log_time_ms: Some(self.local.look(metadata::query::time)?.0.0),
        };
        let put = resource::put::<Cached>(&format!("{}@{digest}", target.local), used, None)?;
        self.writer(&target.upstream.name)
            .propose(put)
            .await?
            .map(drop)
            .map_err(MirrorError::unavailable)
    }
}
