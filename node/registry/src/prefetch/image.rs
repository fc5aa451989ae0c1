//! Brings one image into an edge's cache, with all its platforms, signatures and other referrers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use metadata::placement::Topology;
use metadata::query::{self, Attachments};
use metadata::view::{MetadataView, ViewError};
use oci::{Digest, Platforms, RepositoryName};
use parking_lot::{Mutex, MutexGuard};
use replication::cache::Rank;
use replication::error::ReplicationError;
use runtime::Job;

use crate::{Caller, Registry, RegistryError, Result};

const MANIFESTS_MAX: usize = 10_000;
const PENDING_MAX: usize = 256;
/// The maximum number of images fetched concurrently. Each image fetches up to `edge.prefetch_parallel` blobs at a
/// time.
const WARMED_AT_ONCE: usize = 4;
/// How long a request waits for cached blobs to be verified. After that, verification continues in the background.
const VERIFY_WAIT: Duration = Duration::from_secs(2);

/// An image that an edge fetches.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct EdgeImage {
    name: RepositoryName,
    digest: Digest,
    platforms: Platforms,
}

impl std::fmt::Display for EdgeImage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}@{}", self.name, self.digest)
    }
}

impl EdgeImage {
    pub(super) fn new(name: RepositoryName, digest: Digest, platforms: Platforms) -> EdgeImage {
        EdgeImage {
            name,
            digest,
            platforms,
        }
    }

    pub(super) fn closure(
        &self,
        view: &dyn MetadataView,
    ) -> std::result::Result<query::Closure, ViewError> {
        query::closure_for(
            view,
            &self.name,
            [self.digest],
            Attachments::ALL,
            &self.platforms,
            MANIFESTS_MAX,
        )
    }

    /// Replaces the configured platforms with `platforms`. Does nothing if `platforms` selects all platforms.
    #[must_use]
    pub fn only(self, platforms: Platforms) -> EdgeImage {
        if platforms.is_all() {
            self
        } else {
            EdgeImage { platforms, ..self }
        }
    }
}

/// The state of an image in an edge's cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WarmState {
    /// All blobs of the image are cached.
    Ready,
    /// Some blobs are still being fetched or verified.
    Fetching,
    /// A placement rule forbids storing the image in this edge's region.
    Excluded,
    /// The image does not fit in the cache, or on the cache's disk.
    TooLarge,
    /// The image cannot be fetched completely: a blob is lost, the image was deleted, or it has too many manifests.
    Incomplete,
}

/// The progress of fetching an image into an edge's cache.
#[derive(Clone, Debug)]
pub struct WarmProgress {
    /// The image's state. Callers only need to keep polling while it is `Fetching`.
    pub state: WarmState,
    /// The total size of the image's blobs.
    pub size_bytes: u64,
    /// The number of bytes on this edge, including those of unfinished transfers.
    pub received_bytes: u64,
    /// The number of manifests that an index lists but the repository does not have.
    pub absent_manifests: usize,
    /// The error of the last attempt to fetch the image. The edge keeps retrying.
    pub error: Option<String>,
}

/// The shared state of prefetching. `pending` holds the images that are retried until they are cached, each with its
/// last error.
pub(crate) struct Warming {
    pending: Mutex<BTreeMap<EdgeImage, Option<String>>>,
    turns: tokio::sync::Semaphore,
    pub(super) rescan: Arc<tokio::sync::Notify>,
    pub(super) pulls: super::usage::Pulls,
    pub(super) held_tags: parking_lot::RwLock<super::former::HeldTags>,
}

impl Default for Warming {
    fn default() -> Warming {
        Warming {
            pending: Mutex::default(),
            turns: tokio::sync::Semaphore::new(WARMED_AT_ONCE),
            rescan: Arc::default(),
            pulls: super::usage::Pulls::default(),
            held_tags: parking_lot::RwLock::default(),
        }
    }
}

impl Warming {
    fn pending(&self) -> MutexGuard<'_, BTreeMap<EdgeImage, Option<String>>> {
        self.pending.lock()
    }
}

#[derive(Debug, thiserror::Error)]
pub(super) enum FetchError {
    #[error(transparent)]
    Registry(#[from] RegistryError),
    #[error(transparent)]
    Transfer(#[from] ReplicationError),
}

pub(super) struct Survey {
    pub(super) progress: WarmProgress,
    cached: Vec<Digest>,
    is_verifying: bool,
    missing: Vec<(Digest, query::BlobRecord)>,
}

impl Registry {
    /// Returns an [`EdgeImage`] limited to the platforms in `edge.prefetch_platforms`.
    pub fn edge_image(&self, name: RepositoryName, digest: Digest) -> EdgeImage {
        EdgeImage {
            name,
            digest,
            platforms: self.options.get().prefetch.platforms.clone(),
        }
    }

    /// Starts fetching an image's missing blobs into this edge's cache, and returns without waiting. Call it again to
    /// poll the progress.
    ///
    /// # Errors
    /// Returns `Unavailable` if this node has not applied the caller's revision, and `Overloaded` if too many images
    /// are pending.
    pub async fn warm(
        self: &Arc<Self>,
        caller: &Caller,
        image: &EdgeImage,
    ) -> Result<WarmProgress> {
        self.catch_up(caller).await?;
        let survey = self.survey(image).await?;
        self.raise_cached(&survey, Rank::Used);
        let mut progress = survey.progress;
        if progress.state == WarmState::Fetching {
            progress.error = self.keep_fetching(image.clone(), Rank::Used)?;
        }
        Ok(progress)
    }

    /// Starts verifying the cached blobs of an image. [`Registry::warm`] reports the image as ready only after
    /// verification has finished and corrupt blobs have been fetched again.
    ///
    /// # Errors
    /// Returns `Unavailable` if this node has not applied the caller's revision.
    pub async fn verify_cached(self: &Arc<Self>, caller: &Caller, image: &EdgeImage) -> Result<()> {
        self.catch_up(caller).await?;
        let cached = self.survey(image).await?.cached;
        let checks = futures::future::join_all(
            cached
                .into_iter()
                .filter_map(|blob| self.suspect_copy(blob)),
        );
        drop(tokio::time::timeout(VERIFY_WAIT, checks).await);
        Ok(())
    }

    pub(super) async fn fetch_or_postpone(self: &Arc<Self>, image: EdgeImage) {
        if let Err(error) = self.fetch_image(&image, Rank::Prefetched).await
            && self.keep_fetching(image, Rank::Prefetched).is_err()
        {
            tracing::warn!(%error, "failed to prefetch an image; it will be fetched on demand");
        }
    }

    /// Starts a background job that retries fetching the image, so that a persistent failure appears in `clusterctl
    /// health`. If that job is already running, returns its last error.
    fn keep_fetching(self: &Arc<Self>, image: EdgeImage, rank: Rank) -> Result<Option<String>> {
        let mut pending = self.warming.pending();
        if let Some(error) = pending.get(&image) {
            return Ok(error.clone());
        } else if pending.len() == PENDING_MAX {
            return Err(RegistryError::Overloaded);
        }
        pending.insert(image.clone(), None);
        let name = format!("warm:{}@{:.19}", image.name, image.digest.to_string());
        let (mut job, registry) = (
            Job::new(&self.shutdown, name, "fetch an image", Duration::ZERO),
            self.clone(),
        );
        self.shutdown.background("warm an image", async move {
            let attempt = || async {
                let _turn = registry.warming.turns.acquire().await;
                registry.fetch_image(&image, rank).await
            };
            while let Some(Err(error)) = job.run(attempt()).await {
                registry
                    .warming
                    .pending()
                    .insert(image.clone(), Some(error.to_string()));
            }
            registry.warming.pending().remove(&image);
        });
        Ok(None)
    }

    pub(super) async fn fetch_image(
        self: &Arc<Self>,
        image: &EdgeImage,
        rank: Rank,
    ) -> std::result::Result<(), FetchError> {
        let mut survey = self.survey(image).await?;
        while survey.is_verifying {
            tokio::time::sleep(super::ROUND).await;
            survey = self.survey(image).await?;
        }
        let progress = &survey.progress;
        if progress.state == WarmState::TooLarge {
            tracing::info!(repository = %image.name, digest = %image.digest, progress.size_bytes, "an image is too large for the cache");
        }
        self.raise_cached(&survey, rank);
        if !matches!(progress.state, WarmState::Fetching | WarmState::Incomplete) {
            return Ok(());
        }
        // Protect all the image's blobs from eviction, so that fetching the missing layers cannot evict the cached
        // ones.
        let cache = self.replication.cache();
        let _hold = cache.hold(
            survey
                .cached
                .iter()
                .chain(survey.missing.iter().map(|(digest, _)| digest))
                .copied()
                .collect(),
        );
        let copies = stream::iter(survey.missing).map(|(digest, blob)| async move {
            // A client's pull may have cached the blob in the meantime.
            if blob.holders.is_empty() || self.is_cached(digest, blob.size_bytes).await {
                return Ok(());
            }
            self.replication
                .cache_here(&digest, blob.size_bytes, blob.holders, rank)
                .await
        });
        // Let all fetches finish before checking for errors, so that one failing blob does not cancel the others.
        let outcomes: Vec<_> = copies
            .buffer_unordered(self.options.get().prefetch.parallel)
            .collect()
            .await;
        Ok(outcomes
            .into_iter()
            .collect::<std::result::Result<(), _>>()?)
    }

    /// Returns true if the blob is on disk with the right size. If its file is missing or truncated, drops the blob's
    /// local record so that it can be fetched again.
    async fn is_cached(self: &Arc<Self>, digest: Digest, size_bytes: u64) -> bool {
        if matches!(self.blobs.open(&digest).await, Ok(Some(reader)) if reader.size_bytes() == size_bytes)
        {
            return true;
        }
        if matches!(self.blobs.stat(&digest).await, Ok(Some(_)))
            && let Some(inspection) = self.suspect_copy(digest)
        {
            drop(inspection.await);
        }
        false
    }

    pub(super) fn raise_cached(&self, survey: &Survey, rank: Rank) {
        survey
            .cached
            .iter()
            .for_each(|blob| self.replication.cache().raise(blob, rank));
    }

    pub(super) async fn survey(self: &Arc<Self>, image: &EdgeImage) -> Result<Survey> {
        let (closure, topology) = self
            .look(|view| Ok((image.closure(view)?, Topology::load(view)?)))?
            .value;
        let digests = BTreeSet::from_iter(
            closure
                .manifests
                .iter()
                .flat_map(|(_, _, named)| named.blobs.clone()),
        );
        let mut is_complete = closure.manifests.len() < MANIFESTS_MAX
            && (closure.absent.is_empty() || !digests.is_empty());
        let (mut cached, mut missing, mut size_bytes, mut received_bytes) =
            (Vec::new(), Vec::new(), 0, 0);
        let (cache, mut staged_bytes) = (self.replication.cache(), 0);
        // Check for running verifications before checking the blobs. Otherwise a verification could finish in between
        // and drop a blob that we counted as cached.
        let is_verifying = digests.iter().any(|blob| self.is_inspected(blob));
        for digest in digests {
            let Some(blob) = self.look(|view| query::blob(view, &digest))?.value else {
                is_complete = false;
                continue;
            };
            size_bytes += blob.size_bytes;
            if self.is_cached(digest, blob.size_bytes).await {
                received_bytes += blob.size_bytes;
                cached.push(digest);
            } else {
                staged_bytes += self.replication.received_bytes(&digest).unwrap_or(0);
                is_complete &= !blob.holders.is_empty();
                missing.push((digest, blob));
            }
        }
        let state = if missing
            .iter()
            .any(|(_, blob)| !topology.may_store(&blob.rule_ids(), self.log.node_id()))
        {
            WarmState::Excluded
        } else if is_complete && missing.is_empty() && !is_verifying {
            WarmState::Ready
        } else if !cache.could_hold(size_bytes)
            || !cache.could_fit_on_disk(size_bytes - staged_bytes).await
        {
            WarmState::TooLarge
        } else if is_complete {
            WarmState::Fetching
        } else {
            WarmState::Incomplete
        };
        let progress = WarmProgress {
            state,
            size_bytes,
            received_bytes: received_bytes + staged_bytes,
            absent_manifests: closure.absent.len(),
            error: None,
        };
        Ok(Survey {
            progress,
            cached,
            is_verifying,
            missing,
        })
    }
}
