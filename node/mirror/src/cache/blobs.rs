//! Fetches blobs from upstream registries. The cluster downloads each blob once, and streams it to clients while
//! storing it.

use std::collections::HashMap;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryStreamExt as _};
use metadata::ids::{LogIndex, NodeId};
use metadata::query;
use oci::{Digest, RepositoryName};
use parking_lot::{Mutex, MutexGuard};
use proto::mirror::blob_frame::{Frame, Start};
use proto::mirror::{BlobFrame, FetchRequest};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

use super::owners::unless_silent;
use super::spool::{self, Spool};
use super::{Cache, Target};
use crate::store::{ByteStream, part};
use crate::{MirrorError, Result};

const DOWNLOADS_AT_ONCE: usize = 64;
/// The maximum number of blob downloads, both running and queued.
const FILLS_MAX: usize = 4096;
/// The maximum number of clients that stream from downloads in progress. Further clients wait until their blob is
/// stored.
const READERS_MAX: usize = 256;
/// A range that starts within this many bytes of the blob's start is served from the running download of the whole
/// blob. A later range is requested from the upstream separately.
const NEAR_BYTES: u64 = 4 << 20;
/// How long this node waits for the next frame from the node that downloads a blob (the blob's owner). The timeout is
/// longer than the time that the owner spends trying to resume a stalled download.
const FRAME_TIMEOUT: Duration = Duration::from_secs(300);
/// The interval at which the node that downloads a blob reports progress to another node that is waiting for the blob.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// The result of fetching a blob from an upstream registry.
pub enum Blob {
    /// The blob is stored in the repository as of this log index.
    Stored(LogIndex),
    /// The blob is being downloaded. Holds its size, if the upstream announced it, and its content. The stream fails
    /// before its end if the digest does not match.
    Arriving(Option<u64>, ByteStream),
}

#[derive(Clone)]
enum Stage {
    Starting,
    Arriving(Option<u64>, Spool),
    /// The download has ended. Holds the log index at which the blob was stored, or `None` if it could not be stored.
    Done(Result<Option<LogIndex>>),
}

#[derive(Clone)]
struct Fill {
    repository: RepositoryName,
    stage: watch::Receiver<Stage>,
    /// True if the download had already failed when this client joined it. A client that retries immediately can find
    /// its own failed download, and must then start a new one.
    had_failed: bool,
}

pub(super) struct State {
    directory: PathBuf,
    /// The downloads in progress, keyed by upstream name and digest.
    fills: Mutex<HashMap<(String, Digest), Fill>>,
    downloads: Semaphore,
    readers: Arc<Semaphore>,
}

impl State {
    pub(super) fn new(directory: PathBuf) -> State {
        State {
            directory,
            fills: Mutex::default(),
            downloads: Semaphore::new(DOWNLOADS_AT_ONCE),
            readers: Arc::new(Semaphore::new(READERS_MAX)),
        }
    }

    fn fills(&self) -> MutexGuard<'_, HashMap<(String, Digest), Fill>> {
        self.fills.lock()
    }
}

fn framed(frame: Frame) -> BlobFrame {
    BlobFrame { frame: Some(frame) }
}

fn unframed(frame: BlobFrame) -> Result<bytes::Bytes> {
    match frame.frame {
        Some(Frame::Data(bytes)) => Ok(bytes),
        Some(Frame::Failure(failure)) => Err(failure.into()),
        _ => Err(MirrorError::unavailable("unexpected frame")),
    }
}

impl Cache {
    /// Fetches a blob that is not cached yet. If `waits` is true, waits until the blob is stored and returns
    /// [`Blob::Stored`].
    pub async fn blob(
        self: &Arc<Self>,
        target: &Target,
        digest: &Digest,
        waits: bool,
    ) -> Result<Blob> {
        let request = FetchRequest {
            repository: target.local.to_string(),
            reference: digest.to_string(),
            waits,
            reports_progress: true,
        };
        for owner in self.owners(target, &request.reference)? {
            if let Some(outcome) = self.ask_for_blob(owner, request.clone()).await {
                return outcome;
            }
        }
        self.fetch_blob(target, digest, waits).await
    }

    /// Forwards a blob cache miss to `owner`. Returns `None` if the owner does not accept it, or goes silent.
    async fn ask_for_blob(&self, owner: NodeId, request: FetchRequest) -> Option<Result<Blob>> {
        let peers = self.peers.clone();
        let call = peers.blob(owner, request);
        let mut frames = unless_silent(&*peers, owner, FRAME_TIMEOUT, call).await??;
        let size_bytes = loop {
            let frame = unless_silent(&*peers, owner, FRAME_TIMEOUT, frames.next()).await??;
            match frame.frame? {
                Frame::StoredAt(index) => return Some(Ok(Blob::Stored(LogIndex(index)))),
                Frame::Failure(failure) => return Some(Err(failure.into())),
                Frame::Start(start) => break start.size_bytes,
                // A data frame that arrives before the `Start` frame is only a progress report.
                Frame::Data(_) => {}
            }
        };
        let bytes = stream::try_unfold((frames, peers), move |(mut frames, peers)| async move {
            let silent =
                || MirrorError::Unavailable(format!("node {owner} stopped sending a blob"));
            let frame = unless_silent(&*peers, owner, FRAME_TIMEOUT, frames.next()).await;
            let bytes = frame.ok_or_else(silent)?.map(unframed).transpose()?;
            Ok(bytes.map(|bytes| (bytes, (frames, peers))))
        });
        Some(Ok(Blob::Arriving(size_bytes, bytes.boxed())))
    }

    /// Requests a blob's size from the upstream with a HEAD request.
    pub async fn blob_size(&self, target: &Target, digest: &Digest) -> Result<Option<u64>> {
        self.remote(&target.upstream)?
            .blob_size(&target.remote, digest)
            .await
    }

    /// Serves a blob cache miss that another node forwarded to this one. Returns `None` if this node does not know the
    /// upstream.
    pub async fn serve_blob(
        self: &Arc<Self>,
        request: &FetchRequest,
    ) -> Option<BoxStream<'static, BlobFrame>> {
        let (target, digest) = (
            self.target(&request.repository).ok()??,
            Digest::parse(&request.reference).ok()?,
        );
        let remote = self.remote(&target.upstream).ok();
        let remote = remote.filter(|_| request.reports_progress);
        let fetch = Box::pin(self.clone().blob_frames(target, digest, request.waits));
        let Some(remote) = remote else {
            return Some(fetch.await);
        };
        let parts = stream::unfold(Some((fetch, remote)), async |waiting| {
            let (mut fetch, remote) = waiting?;
            if let Ok(frames) = tokio::time::timeout(PROGRESS_INTERVAL, &mut fetch).await {
                return Some((frames, None));
            }
            let progress = remote
                .is_receiving()
                .then(|| framed(Frame::Data(bytes::Bytes::new())));
            Some((stream::iter(progress).boxed(), Some((fetch, remote))))
        });
        Some(parts.flatten().boxed())
    }

    async fn blob_frames(
        self: Arc<Self>,
        target: Target,
        digest: Digest,
        waits: bool,
    ) -> BoxStream<'static, BlobFrame> {
        let (first, bytes) = match self.fetch_blob(&target, &digest, waits).await {
            Ok(Blob::Stored(index)) => (Frame::StoredAt(index.0), None),
            Ok(Blob::Arriving(size_bytes, bytes)) => {
                (Frame::Start(Start { size_bytes }), Some(bytes))
            }
            Err(error) => (Frame::Failure(error.into()), None),
        };
        let rest = stream::iter(bytes)
            .flatten()
            .map(|bytes| bytes.map_or_else(|error| Frame::Failure(error.into()), Frame::Data));
        stream::iter([first]).chain(rest).map(framed).boxed()
    }

    async fn fetch_blob(
        self: &Arc<Self>,
        target: &Target,
        digest: &Digest,
        waits: bool,
    ) -> Result<Blob> {
        let reader = self
            .blobs
            .readers
            .clone()
            .try_acquire_owned()
            .ok()
            .filter(|_| !waits);
        loop {
            let Fill {
                repository,
                mut stage,
                had_failed,
            } = self.join_fill(target, digest)?;
            // If the running download is for another repository, it does not prove that this repository has the blob
            // upstream. Wait for that download to end. The next iteration then checks with a HEAD request and mounts
            // the blob.
            let is_own = repository == target.local && !had_failed;
            let streams = is_own && reader.is_some();
            let reached = stage.wait_for(|stage| {
                matches!(stage, Stage::Done(..))
                    || (streams && matches!(stage, Stage::Arriving(..)))
            });
            let reached = reached
                .await
                .map(|stage| stage.clone())
                .map_err(|_| MirrorError::unavailable("the node is shutting down"))?;
            match reached {
                Stage::Arriving(size_bytes, spool) => {
                    let bytes = spool.read().inspect_ok(move |_| {
                        let _held = &reader;
                    });
                    return Ok(Blob::Arriving(size_bytes, bytes.boxed()));
                }
                Stage::Done(Ok(None)) if waits => {
                    return Err(MirrorError::unavailable(
                        "the blob cannot be cached; check the disks and quotas",
                    ));
                }
                Stage::Done(Ok(None)) => return self.pass_through(target, digest, reader).await,
                Stage::Done(Ok(Some(index))) if is_own => return Ok(Blob::Stored(index)),
                Stage::Done(Err(error)) if is_own => return Err(error),
                _ => {}
            }
        }
    }

    /// Serves a blob without storing it.
    async fn pass_through(
        &self,
        target: &Target,
        digest: &Digest,
        reader: Option<OwnedSemaphorePermit>,
    ) -> Result<Blob> {
        let reader =
            reader.ok_or_else(|| MirrorError::unavailable("too many blobs are being fetched"))?;
        let (size_bytes, bytes) = self
            .remote(&target.upstream)?
            .download(&target.remote, digest)
            .await?;
        let bytes = spool::verified(*digest, bytes).inspect_ok(move |_| {
            let _held = &reader;
        });
        Ok(Blob::Arriving(size_bytes, bytes.boxed()))
    }

    /// Returns a byte range of a blob that is still being downloaded through the stream `arriving`. A range cannot be
    /// checked against the digest, so verification is left to the client.
    pub async fn blob_range(
        &self,
        target: &Target,
        digest: &Digest,
        wanted: Range<u64>,
        arriving: ByteStream,
    ) -> Result<ByteStream> {
        if wanted.start > NEAR_BYTES
            && let Ok(reader) = self.blobs.readers.clone().try_acquire_owned()
            && let Ok(Some(bytes)) = self
                .remote(&target.upstream)?
                .download_range(&target.remote, digest, wanted.clone())
                .await
        {
            return Ok(bytes
                .inspect_ok(move |_| {
                    let _held = &reader;
                })
                .boxed());
        }
        let parts = stream::try_unfold(
            (arriving, 0, wanted),
            async |(mut bytes, offset, wanted)| {
                let chunk = if offset < wanted.end {
                    bytes.try_next().await?
                } else {
                    None
                };
                Ok(chunk.map(|chunk| {
                    (
                        part(&chunk, offset, &wanted),
                        (bytes, offset + chunk.len() as u64, wanted),
                    )
                }))
            },
        );
        Ok(parts
            .try_filter(|part| std::future::ready(!part.is_empty()))
            .boxed())
    }

    fn join_fill(self: &Arc<Self>, target: &Target, digest: &Digest) -> Result<Fill> {
        let (key, mut fills) = ((target.upstream.name.clone(), *digest), self.blobs.fills());
        if let Some(fill) = fills.get(&key) {
            // Read the stage while holding the lock: a download cannot reach `Done` while it is still in the map.
            let had_failed =
                matches!(&*fill.stage.borrow(), Stage::Arriving(_, spool) if spool.has_failed());
            return Ok(Fill {
                had_failed,
                ..fill.clone()
            });
        } else if fills.len() >= FILLS_MAX {
            return Err(MirrorError::unavailable("too many blobs are being fetched"));
        }
        let (sender, stage) = watch::channel(Stage::Starting);
        let fill = Fill {
            repository: target.local.clone(),
            stage,
            had_failed: false,
        };
        fills.insert(key.clone(), fill.clone());
        let (cache, target) = (self.clone(), target.clone());
        self.work.background("cache a blob", async move {
            let outcome = cache.fill(&target, &key.1, &sender).await;
            if let Err(error @ (MirrorError::Invalid(_) | MirrorError::Unavailable(_))) = &outcome {
                tracing::warn!(repository = %target.local, digest = %key.1, %error, "failed to cache a blob");
            }
            cache.blobs.fills().remove(&key);
            sender.send_replace(Stage::Done(outcome));
        });
        Ok(fill)
    }

    async fn fill(
        &self,
        target: &Target,
        digest: &Digest,
        stage: &watch::Sender<Stage>,
    ) -> Result<Option<LogIndex>> {
        let (local, remote) = (
            self.writer(&target.upstream.name),
            self.remote(&target.upstream)?,
        );
        if let Some(index) = local.has_blob(&target.local, digest).await? {
            return Ok(Some(index));
        }
        // Reuse a stored blob only if it was cached from the same upstream. A malicious upstream could otherwise expose
        // a private blob by claiming to have its digest.
        let prefix = format!("{}/", target.upstream.name);
        if local.look(|view| {
            query::is_linked_by(view, digest, |name| name.as_str().starts_with(&prefix))
        })? {
            remote.blob_size(&target.remote, digest).await?;
            if let Some(index) = local.mount(None, &target.local, digest).await? {
                return Ok(Some(index));
            }
        }
        let _turn = self.blobs.downloads.acquire().await;
        if !local.registry.has_room_for(1).await {
            return Ok(None);
        }
        let (size_bytes, bytes) = remote.download(&target.remote, digest).await?;
        // The blob needs twice its size on disk: once for the temporary spool file and once for the stored copy.
        if !local
            .registry
            .has_room_for(size_bytes.unwrap_or(0).saturating_mul(2))
            .await
        {
            return Ok(None);
        }
        let (spool, download) = Spool::new(self.blobs.directory.clone(), *digest, bytes).await?;
        stage.send_replace(Stage::Arriving(size_bytes, spool.clone()));
        let store = local.store_blob(&target.local, digest, size_bytes, spool.read());
        if size_bytes.is_none() {
            // The size is unknown, so abort the download if storing fails. Only the store's size limit and free space
            // check keep the spool file from filling the disk.
            return Ok(Some(tokio::try_join!(download, store)?.1));
        }
        // Finish the download for the clients that are reading it, even if a quota or another node's full disk prevents
        // caching the blob.
        match tokio::join!(download, store) {
            (Ok(()), Err(error)) => {
                tracing::warn!(repository = %target.local, %digest, %error, "failed to cache a blob");
                Ok(None)
            }
            (downloaded, stored) => downloaded.and(stored).map(Some),
        }
    }
}
