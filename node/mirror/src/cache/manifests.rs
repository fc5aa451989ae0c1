//! Caches manifests. A manifest is served as soon as it is fetched, and stored once its blobs are stored. When a tag's
//! TTL expires, a HEAD request to the upstream revalidates it.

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
/// The memory limit for manifests that were fetched but are not stored yet. The queue of manifests that wait for their
/// blobs has a separate limit of the same size.
const PENDING_BYTES: usize = 16 << 20;
/// How long a pull waits for the upstream to revalidate a tag before the stale cached tag is served.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);
/// The longest time for which a stale tag is served before the upstream is tried again. It is also the minimum time
/// between overlapping attempts to store a manifest.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// The interval at which an image's last pull time is updated, so that most pulls write no Raft log entry. A tenth of
/// the upstream's idle limit is used instead if that is shorter.
const USE_RESOLUTION: Duration = Duration::from_secs(600);
const BLOBS_AT_ONCE: usize = 3;
const IMAGES_AT_ONCE: usize = 8;

/// A cache key: the repository, the revision of the upstream's settings, and the tag or digest. Including the revision
/// makes changed settings take effect immediately.
type Key = (RepositoryName, Option<LogIndex>, String);

#[derive(Clone)]
struct BySize;

impl Weighter<Key, Document> for BySize {
    fn weight(&self, _: &Key, document: &Document) -> u64 {
        document.body.len() as u64 + 512
    }
}

pub(super) struct State {
    /// The digest that each tag had at the upstream, and the time at which that result expires.
    tags: Lru<Key, (Digest, Instant)>,
    /// The last stored digest seen for each tag that belongs to an image set, used to detect that the set has updated
    /// the tag.
    kept: Lru<Key, Digest>,
    pending: Lru<Key, Document, BySize>,
    /// The manifests that are being stored in the background, each with its digest and start time.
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

    /// Serves a manifest cache miss that another node forwarded to this one. Returns `None` if this node does not know
    /// the upstream.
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

    /// Fetches a manifest on this node. Returns it with the time left until its tag must be revalidated.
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

    /// Resolves a tag at the upstream and returns its digest. Also fetches the manifest into memory, unless this node
    /// already has it.
    async fn ask_upstream(&self, target: &Target, tag: &Reference) -> Result<Digest> {
        let remote = self.remote(&target.upstream)?;
        let digest = self.observe(&target.upstream, remote.resolve(&target.remote, tag).await)?;
        // Fetch the manifest before accepting the new digest. Docker Hub rate limits GET but not HEAD, so a tag can
        // resolve to a manifest that cannot be downloaded now.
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

    /// Invalidates a tag's cached lookup if an image set has stored a different digest for the tag. Every node then
    /// serves the new image without waiting for the TTL.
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

    /// Resolves a tag at the upstream even if its TTL has not expired, and fails instead of returning a stale digest.
    /// An immutable tag that is already stored keeps its digest.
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

    /// Revalidates a tag at the upstream, and returns its digest and expiry time. If the upstream is unavailable, falls
    /// back to the stored tag, or else to `last`, the previous result. `last` may be newer, but its image may be
    /// incomplete.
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
        // Run the check in the background, so that it continues after the timeout. With a slow upstream, the tag would
        // otherwise never be refreshed.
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
                tracing::warn!(repository = %target.local, %tag, %error, "failed to check a tag upstream; serving the cached tag");
                LOOKUPS.add([name, "stale"], 1);
                Ok((stale, runtime::now() + ttl.min(RETRY_INTERVAL)))
            }
            Err(error) => {
                // The upstream served this tag before, so a refusal probably means that the credentials have expired.
                if matches!(error, MirrorError::Denied(_)) {
                    self.warn(&target.upstream, &error);
                }
                // If the tag belongs to an image set, keep serving it even though the upstream no longer does.
                match stored.zip(self.local.registry.keeper(&target.local, tag)?) {
                    Some((digest, _)) => Ok((digest, runtime::now() + ttl)),
                    None => Err(error),
                }
            }
        }
    }

    /// Stores an image in the background. If that fails or the queue is full, a later pull tries again.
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

    /// Stores a manifest with all of its blobs, including layers that the client did not request, so that the image can
    /// be pulled while the upstream is down.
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
        // Write the cache record before the manifest. A repository with manifests but no cache records is treated as
        // one that users pushed to.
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
        // Errors are ignored: a lost update only makes the image look less recently used.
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
