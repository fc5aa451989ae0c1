//! Caches manifests. A manifest is served as soon as it is fetched, and stored once its blobs are stored.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::{StreamExt as _, TryStreamExt as _, stream};
use metadata::cached::Cached;
use metadata::ids::LogIndex;
use metadata::response::Rejection;
use metadata::{query, resource};
use oci::{Digest, MediaType, Reference, RepositoryName};
use proto::mirror::{FetchRequest, FetchedManifest, TagFreshness};
use proto::resource::CachedManifest;
use quick_cache::Weighter;
use quick_cache::sync::Cache as Lru;
use registry::{Caller, ManifestInfo, Seen};
use runtime::Age as _;
use tokio::sync::Semaphore;

use super::flights::Shared;
use super::owners::unless_silent;
use super::tags::{CHECK_TIMEOUT, Checked, FailedFetch};
use super::{Cache, LOOKUPS, Target};
use registry::content::optional;
use registry::content::{ContentError, Result};
use registry::content::{Destination as _, Document, Source as _};

pub(super) const REMEMBERED: usize = 16_384;
/// The memory limit for manifests that were fetched but are not stored yet. The queue of manifests that wait for their
/// blobs has a separate limit of the same size.
const PENDING_BYTES: usize = 16 << 20;
/// How long this node waits for a manifest from the node that fetches it (the owner). The timeout is longer than that
/// of the owner's request to the upstream, so that this node does not repeat a request that is about to fail.
const OWNER_TIMEOUT: Duration = Duration::from_secs(45);
/// The longest time for which a stale tag is served before the upstream is tried again. It is also the minimum time
/// between overlapping attempts to store a manifest.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// The interval at which an image's last pull time is updated, so that most pulls write no Raft log entry. A tenth of
/// the upstream's idle limit is used instead if that is shorter.
const USE_RESOLUTION: Duration = Duration::from_secs(600);
const BLOBS_AT_ONCE: usize = 3;
const IMAGES_AT_ONCE: usize = 8;

/// A cache key: the repository, the revision of the upstream's settings, and the tag or digest. Including the revision
/// makes changed settings take effect immediately.
pub(super) type Key = (RepositoryName, Option<LogIndex>, String);

/// Why a manifest is stored.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Reason {
    Pulled,
    /// The cache fetches it by itself, which does not put its platform in use.
    Ahead,
}

#[derive(Clone)]
struct BySize;

impl Weighter<Key, Document> for BySize {
    fn weight(&self, _: &Key, document: &Document) -> u64 {
        document.body.len() as u64 + 512
    }
}

pub(super) struct State {
    pending: Lru<Key, Document, BySize>,
    downloads: Shared<Key, Document>,
    /// The manifests that are being stored in the background, each with its digest and start time.
    storing: Lru<Key, (Digest, Instant)>,
    uses: Lru<Key, Instant>,
    images: Semaphore,
    queue: Arc<Semaphore>,
}

impl Default for State {
    fn default() -> State {
        State {
            pending: Lru::with_weighter(64, PENDING_BYTES as u64, BySize),
            downloads: Shared::default(),
            storing: Lru::new(REMEMBERED),
            uses: Lru::new(REMEMBERED),
            images: Semaphore::new(IMAGES_AT_ONCE),
            queue: Arc::new(Semaphore::new(PENDING_BYTES)),
        }
    }
}

pub(super) fn key(target: &Target, reference: &dyn ToString) -> Key {
    (
        target.local.clone(),
        target.upstream.revision,
        reference.to_string(),
    )
}

impl Cache {
    /// Returns a manifest from the cache, or fetches it from the upstream if it is not cached.
    pub async fn manifest(
        self: &Arc<Self>,
        caller: &Caller,
        target: &Target,
        reference: &Reference,
    ) -> Result<Seen<(ManifestInfo, bytes::Bytes)>> {
        let found = self.manifest_with_freshness(caller, target, reference);
        Ok(found.await?.0)
    }

    /// Like [`Cache::manifest`], and also says whether the upstream has confirmed the tag's digest.
    pub async fn manifest_with_freshness(
        self: &Arc<Self>,
        caller: &Caller,
        target: &Target,
        reference: &Reference,
    ) -> Result<(Seen<(ManifestInfo, bytes::Bytes)>, TagFreshness)> {
        let known = match reference {
            Reference::Digest(digest) => Some((*digest, TagFreshness::Current)),
            Reference::Tag(tag) => {
                let checked = self.valid_check(target, tag)?;
                checked.map(|checked| (checked.digest, checked.freshness))
            }
        };
        if let Some((digest, freshness)) = known {
            let stored = self
                .local
                .registry
                .manifest(caller, &target.local, &Reference::Digest(digest))
                .await;
            if let Some(stored) = optional(stored.map_err(ContentError::from))? {
                LOOKUPS.add([&target.upstream.name, "hit"], 1);
                self.note_use(target, &digest);
                return Ok((stored, freshness));
            }
        }
        let (document, checked) = Box::pin(self.ask_owner(target, reference)).await?;
        let info = ManifestInfo {
            digest: document.digest,
            media_type: document.media_type,
            size_bytes: document.body.len() as u64,
        };
        let found = Seen {
            revision: self.local.look(|view| Ok(view.applied()))?,
            value: (info, self.local.registry.memory().hold(document.body)?),
        };
        Ok((found, checked.freshness))
    }

    pub(super) fn stored_tag(
        &self,
        target: &Target,
        reference: &Reference,
    ) -> Result<Option<Digest>> {
        let Some(tag) = reference.tag() else {
            return Ok(None);
        };
        let record = self
            .local
            .look(|view| query::tag(view, &target.local, tag))?;
        Ok(record.map(|record| record.digest))
    }

    pub(super) fn is_stored(&self, target: &Target, digest: &Digest) -> Result<bool> {
        self.local
            .look(|view| Ok(query::manifest(view, &target.local, digest)?.is_some()))
    }

    async fn ask_owner(
        self: &Arc<Self>,
        target: &Target,
        reference: &Reference,
    ) -> Result<(Document, Checked)> {
        let request = FetchRequest {
            repository: target.local.to_string(),
            reference: reference.to_string(),
            ..FetchRequest::default()
        };
        // For a stored tag, a working owner node responds within about `CHECK_TIMEOUT`, even if the upstream is slow or
        // down. A shorter timeout is therefore enough in that case.
        let limit = match self.stored_tag(target, reference)? {
            Some(_) => 2 * CHECK_TIMEOUT,
            None => OWNER_TIMEOUT,
        };
        for owner in self.owners(target, target.local.as_str())? {
            let call = self.peers.manifest(owner, request.clone());
            match unless_silent(&*self.peers, owner, limit, call).await {
                Some(Some(reply)) => return self.accept_reply(target, reference, reply),
                Some(None) => {}
                // This owner did not respond. Skip the remaining owners, because this node may be cut off from all of
                // them.
                None => break,
            }
        }
        self.fetch_manifest(target, reference).await
    }

    /// Decodes the reply of the node that fetched the manifest. If the request was for a tag, also remembers the result
    /// for that tag.
    fn accept_reply(
        &self,
        target: &Target,
        reference: &Reference,
        mut reply: FetchedManifest,
    ) -> Result<(Document, Checked)> {
        let slot = reference.tag().map(|tag| key(target, tag));
        if let Some(error) = reply.failure.take().map(ContentError::from) {
            if let (Some(slot), ContentError::NotFound(_)) = (slot, &error) {
                self.note_absent(slot)?;
            }
            return Err(error);
        }
        let digest = Digest::parse(&reply.digest)?;
        let time = Duration::from_millis(reply.fresh_ms);
        let checked = Checked::valid_for(time, digest, reply.freshness());
        if let Some(slot) = slot {
            self.tags.absent.remove(&slot);
            if checked.freshness != TagFreshness::Stale {
                self.tags.note_answer(slot.clone(), runtime::now(), digest);
            }
            self.tags.checked.insert(slot, checked);
        }
        let document = Document {
            digest,
            media_type: MediaType::parse(&reply.media_type)?,
            body: reply.body,
        };
        Ok((document, checked))
    }

    /// Serves a manifest cache miss that another node forwarded to this one. Returns `None` if this node does not know
    /// the upstream, or is stopping.
    pub async fn serve_manifest(
        self: &Arc<Self>,
        request: &FetchRequest,
    ) -> Option<FetchedManifest> {
        let (target, reference) = (
            self.target(&request.repository).ok()??,
            Reference::parse(&request.reference).ok()?,
        );
        Some(match self.fetch_manifest(&target, &reference).await {
            Ok((document, checked)) => {
                let fresh = checked.until.saturating_duration_since(runtime::now());
                FetchedManifest {
                    digest: document.digest.to_string(),
                    media_type: document.media_type.as_str().to_owned(),
                    body: document.body,
                    fresh_ms: u64::try_from(fresh.as_millis()).unwrap_or(0),
                    failure: None,
                    freshness: checked.freshness.into(),
                }
            }
            // The caller asks the next node.
            Err(_) if self.work.token().is_cancelled() => return None,
            Err(error) => FetchedManifest {
                failure: Some(error.into()),
                ..FetchedManifest::default()
            },
        })
    }

    /// Fetches a manifest on this node, and starts to store its image.
    async fn fetch_manifest(
        self: &Arc<Self>,
        target: &Target,
        reference: &Reference,
    ) -> Result<(Document, Checked)> {
        let checked = match reference {
            Reference::Tag(tag) => self.resolve_tag(target, tag).await?,
            Reference::Digest(digest) => {
                Checked::valid_for(Duration::ZERO, *digest, TagFreshness::Current)
            }
        };
        let digest = checked.digest;
        let document = self.document(target, digest).await?;
        let stored = optional(self.local.resolve(&target.local, reference).await)?;
        let is_earlier =
            checked.freshness == TagFreshness::Stale && self.is_stored(target, &digest)?;
        match stored {
            // Leave the stored tag unchanged if it already points to `digest`, or if `digest` is an older image that is
            // only served as a fallback. In the second case the tag still points to `current`, and evicting `current`
            // would delete the tag, so mark both images as used.
            Some(current) if current == digest || is_earlier => {
                self.note_use(target, &digest);
                self.note_use(target, &current);
            }
            _ => self.store_later(target, reference, &document),
        }
        Ok((document, checked))
    }

    pub(super) async fn document(
        self: &Arc<Self>,
        target: &Target,
        digest: Digest,
    ) -> Result<Document> {
        let (reference, slot) = (Reference::Digest(digest), key(target, &digest));
        let stored = optional(self.local.manifest(&target.local, &reference).await)?;
        if let Some(known) = stored.or_else(|| self.manifests.pending.get(&slot)) {
            return Ok(known);
        }
        let (cache, target) = (self.clone(), target.clone());
        let download = async move {
            LOOKUPS.add([&target.upstream.name, "miss"], 1);
            let remote = cache.remote(&target.upstream)?;
            let outcome = remote.manifest(&target.remote, &reference).await;
            match &outcome {
                Ok(document) => cache
                    .manifests
                    .pending
                    .insert(key(&target, &digest), document.clone()),
                // A missing manifest does not count as a failed fetch, because an index may list a platform that the
                // upstream never had.
                Err(ContentError::NotFound(_)) => {}
                Err(_) => cache.note_failed_fetch(&target, digest, None),
            }
            cache.observe(&target.upstream, outcome)
        };
        self.manifests
            .downloads
            .share(&self.work, slot, download)
            .await
    }

    fn note_failed_fetch(&self, target: &Target, manifest: Digest, blob: Option<Digest>) {
        let failed = FailedFetch { manifest, blob };
        self.tags.failed.insert(target.local.clone(), failed);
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
            let mut outcome = cache.store(&target, &reference, &document, Reason::Pulled).await;
            if outcome.is_ok() {
                outcome = match &reference {
                    // A platform of the new image may have been pulled before, under another tag.
                    Reference::Tag(tag) => cache.complete_tag(&target, tag, None),
                    Reference::Digest(_) => cache.complete_tags(&target).await,
                };
            }
            if let Err(error) = outcome {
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
        reason: Reason,
    ) -> Result<()> {
        let blobs: Vec<Digest> = document.parse()?.blobs().map(|blob| blob.digest).collect();
        if !blobs.is_empty() {
            let _turn = self.manifests.images.acquire().await;
            let fetches = stream::iter(blobs).map(|blob| async move {
                let outcome = self.blob(target, &blob, true).await.map(drop);
                if outcome.is_err() {
                    self.note_failed_fetch(target, document.digest, Some(blob));
                }
                outcome
            });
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
        self.record(target, &document.digest, reason).await?;
        let answer = self.tags.answers.get(&key(target, reference));
        let has_moved = answer.is_some_and(|(_, digest)| digest != Some(document.digest));
        let is_absent = self.tags.absent.get(&key(target, reference)).is_some();
        let tag = reference.tag().filter(|_| !has_moved && !is_absent);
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
            drop(cache.record(&target, &digest, Reason::Pulled).await)
        });
    }

    /// Records a manifest that an image set has fetched, which is no pull.
    pub(crate) async fn record_fetch(&self, target: &Target, digest: &Digest) -> Result<()> {
        self.record(target, digest, Reason::Ahead).await
    }

    async fn record(&self, target: &Target, digest: &Digest, reason: Reason) -> Result<()> {
        let used = CachedManifest {
            used_unix_ms: self.now_ms(),
            used_log_time_ms: Some(self.local.look(metadata::query::time)?.0.0),
            is_fetched_ahead: reason == Reason::Ahead,
        };
        // A fetch ahead must not replace the record of a client's pull.
        let expected = used.is_fetched_ahead.then_some(resource::ABSENT);
        let put = resource::put::<Cached>(&format!("{}@{digest}", target.local), used, expected)?;
        match self.writer(&target.upstream.name).propose(put).await? {
            Ok(_) | Err(Rejection::StaleResource { .. }) => Ok(()),
            Err(rejection) => Err(ContentError::unavailable(rejection)),
        }
    }
}
