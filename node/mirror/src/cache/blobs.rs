//! Fetches blobs from upstream registries. The cluster downloads each blob once, and streams it to clients while
//! storing it.

use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryStreamExt as _};
use metadata::ids::{LogIndex, NodeId};
use metadata::query;
use oci::{Digest, RepositoryName};
use proto::mirror::blob_frame::{Frame, Start};
use proto::mirror::{BlobFrame, FetchRequest};
use registry::Caller;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

use super::flights::{Flights, stopping};
use super::owners::unless_silent;
use super::ranges::NEAR_BYTES;
use super::spool::{self, Spool};
use super::{Cache, Target};
use crate::streams::skipping;
use registry::content::ByteStream;
use registry::content::{ContentError, Result};

const DOWNLOADS_AT_ONCE: usize = 64;
/// The maximum number of times that one stream resumes from another node.
const HANDOVERS_MAX: u32 = 3;
/// The maximum number of clients that stream from downloads in progress. Further clients wait until their blob is
/// stored.
const READERS_MAX: usize = 256;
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
    /// before its end if the digest does not match. A stream that resumes from another node is not verified as a whole.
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
    stage: Stage,
}

pub(super) struct State {
    directory: PathBuf,
    /// The downloads in progress, keyed by upstream name and digest.
    fills: Flights<(String, Digest), Fill>,
    downloads: Semaphore,
    readers: Arc<Semaphore>,
}

impl State {
    pub(super) fn new(directory: PathBuf) -> State {
        State {
            directory,
            fills: Flights::default(),
            downloads: Semaphore::new(DOWNLOADS_AT_ONCE),
            readers: Arc::new(Semaphore::new(READERS_MAX)),
        }
    }
}

/// The offset at which to read a blob, and whether to wait until it is stored.
#[derive(Clone, Copy, Default)]
struct BlobRead {
    waits: bool,
    offset: u64,
    /// The number of nodes that have left this stream unfinished.
    handovers: u32,
}

fn framed(frame: Frame) -> BlobFrame {
    BlobFrame { frame: Some(frame) }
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
        let read = BlobRead {
            waits,
            ..BlobRead::default()
        };
        self.blob_as(target, digest, read).await
    }

    /// Returns the bytes of a blob from `offset` on, whether it is stored or not. Some chunks may be empty.
    pub(super) async fn blob_from(
        self: &Arc<Self>,
        target: &Target,
        digest: &Digest,
        offset: u64,
    ) -> Result<ByteStream> {
        let read = BlobRead {
            offset,
            ..BlobRead::default()
        };
        self.clone().rest_of(target.clone(), *digest, read).await
    }

    fn rest_of(
        self: Arc<Self>,
        target: Target,
        digest: Digest,
        read: BlobRead,
    ) -> BoxFuture<'static, Result<ByteStream>> {
        Box::pin(async move {
            let revision = match self.blob_as(&target, &digest, read).await? {
                Blob::Arriving(_, bytes) => return Ok(bytes),
                Blob::Stored(revision) => revision,
            };
            let caller = Caller {
                min_revision: Some(revision),
                ..Caller::until(runtime::now() + FRAME_TIMEOUT)
            };
            let blob = self
                .local
                .registry
                .open_blob(&caller, &target.local, &digest)
                .await?;
            Ok(blob.value.stream(read.offset, u64::MAX).err_into().boxed())
        })
    }

    async fn blob_as(
        self: &Arc<Self>,
        target: &Target,
        digest: &Digest,
        read: BlobRead,
    ) -> Result<Blob> {
        for owner in self.owners(target, &digest.to_string())? {
            if let Some(outcome) = self.ask_for_blob(owner, (target, *digest), read).await {
                return outcome;
            }
        }
        self.fetch_blob(target, digest, read).await
    }

    /// Forwards a blob cache miss to `owner`. Returns `None` if the owner does not accept it, stops or goes silent.
    async fn ask_for_blob(
        self: &Arc<Self>,
        owner: NodeId,
        (target, digest): (&Target, Digest),
        read: BlobRead,
    ) -> Option<Result<Blob>> {
        let request = FetchRequest {
            repository: target.local.to_string(),
            reference: digest.to_string(),
            waits: read.waits,
            reports_progress: true,
            offset: read.offset,
        };
        let (peers, call) = (&*self.peers, self.peers.blob(owner, request));
        let mut frames = unless_silent(peers, owner, FRAME_TIMEOUT, call).await??;
        let start = loop {
            let frame = unless_silent(peers, owner, FRAME_TIMEOUT, frames.next()).await??;
            match frame.frame? {
                Frame::StoredAt(index) => return Some(Ok(Blob::Stored(LogIndex(index)))),
                Frame::Failure(failure) => return Some(Err(failure.into())),
                Frame::Start(start) => break start,
                // A data frame that arrives before the `Start` frame is only a progress report.
                Frame::Data(_) => {}
            }
        };
        let sent = BlobRead {
            offset: start.offset,
            ..read
        };
        let bytes = self
            .clone()
            .receive(owner, frames, (target.clone(), digest), sent);
        let bytes = skipping(bytes, read.offset.saturating_sub(start.offset));
        Some(Ok(Blob::Arriving(start.size_bytes, bytes)))
    }

    /// Returns the data in `frames`. If the owner stops or goes silent, the stream continues from the next node.
    fn receive(
        self: Arc<Self>,
        owner: NodeId,
        frames: BoxStream<'static, BlobFrame>,
        blob: (Target, Digest),
        read: BlobRead,
    ) -> ByteStream {
        let parts = stream::try_unfold(Some((self, frames, blob, read)), move |state| async move {
            let Some((cache, mut frames, blob, mut read)) = state else {
                return Ok(None);
            };
            let frame = unless_silent(&*cache.peers, owner, FRAME_TIMEOUT, frames.next()).await;
            match frame.map(|frame| frame.map(|frame| frame.frame)) {
                Some(None) => Ok(None),
                Some(Some(Some(Frame::Failure(failure)))) => Err(failure.into()),
                Some(Some(Some(Frame::Data(bytes)))) => {
                    read.offset += bytes.len() as u64;
                    Ok(Some((
                        stream::iter([Ok(bytes)]).left_stream(),
                        Some((cache, frames, blob, read)),
                    )))
                }
                _ if read.handovers < HANDOVERS_MAX => {
                    read.handovers += 1;
                    // The next node downloads from the start, and a proxy would not wait for it to catch up.
                    if read.offset > NEAR_BYTES
                        && let Some(rest) = cache
                            .separate_range(&blob.0, &blob.1, read.offset..u64::MAX)
                            .await
                    {
                        return Ok(Some((rest.right_stream(), None)));
                    }
                    Ok(Some((
                        cache.rest_of(blob.0, blob.1, read).await?.right_stream(),
                        None,
                    )))
                }
                _ => Err(ContentError::Unavailable(format!(
                    "node {owner} stopped sending a blob"
                ))),
            }
        });
        parts.try_flatten().boxed()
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
        let read = BlobRead {
            waits: request.waits,
            offset: request.offset,
            handovers: 0,
        };
        let fetch = Box::pin(self.clone().blob_frames(target, digest, read));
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
        read: BlobRead,
    ) -> BoxStream<'static, BlobFrame> {
        let (first, bytes) = match self.fetch_blob(&target, &digest, read).await {
            Ok(Blob::Stored(index)) => (Ok(Frame::StoredAt(index.0)), None),
            Ok(Blob::Arriving(size_bytes, bytes)) => {
                let offset = read.offset;
                (Ok(Frame::Start(Start { size_bytes, offset })), Some(bytes))
            }
            Err(error) => (Err(error), None),
        };
        let (rest, stop) = (
            stream::iter(bytes).flatten().map_ok(Frame::Data),
            self.work.token(),
        );
        let frames = stream::iter([first])
            .chain(rest)
            .map(move |frame| match frame {
                // A message without a frame makes the caller ask the next node.
                Err(_) if stop.is_cancelled() => BlobFrame::default(),
                frame => framed(frame.unwrap_or_else(|error| Frame::Failure(error.into()))),
            });
        frames.boxed()
    }

    async fn fetch_blob(
        self: &Arc<Self>,
        target: &Target,
        digest: &Digest,
        read: BlobRead,
    ) -> Result<Blob> {
        let waits = read.waits;
        let reader = self
            .blobs
            .readers
            .clone()
            .try_acquire_owned()
            .ok()
            .filter(|_| !waits);
        loop {
            let (mut fill, joined) = self.join_fill(target, digest)?;
            // A client that retries immediately can find its own failed download, and must then start a new one.
            let had_failed =
                matches!(&joined.stage, Stage::Arriving(_, spool) if spool.has_failed());
            // If the running download is for another repository, it does not prove that this repository has the blob
            // upstream. Wait for that download to end. The next iteration then checks with a HEAD request and mounts
            // the blob.
            let is_own = joined.repository == target.local && !had_failed;
            let streams = is_own && reader.is_some();
            let reached = fill.wait_for(|Fill { stage, .. }| {
                matches!(stage, Stage::Done(..))
                    || (streams && matches!(stage, Stage::Arriving(..)))
            });
            let reached = reached
                .await
                .map(|fill| fill.stage.clone())
                .map_err(stopping)?;
            match reached {
                Stage::Arriving(size_bytes, spool) => {
                    let bytes = spool.read_from(read.offset).inspect_ok(move |_| {
                        let _held = &reader;
                    });
                    return Ok(Blob::Arriving(size_bytes, bytes.boxed()));
                }
                Stage::Done(Ok(None)) if waits => {
                    return Err(ContentError::unavailable(
                        "the blob cannot be cached; check the disks and quotas",
                    ));
                }
                Stage::Done(Ok(None)) => {
                    return self.pass_through(target, digest, read.offset, reader).await;
                }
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
        offset: u64,
        reader: Option<OwnedSemaphorePermit>,
    ) -> Result<Blob> {
        let reader =
            reader.ok_or_else(|| ContentError::unavailable("too many blobs are being fetched"))?;
        if offset > 0
            && let Some(bytes) = self.separate_range(target, digest, offset..u64::MAX).await
        {
            return Ok(Blob::Arriving(None, bytes));
        }
        let (size_bytes, bytes) = self
            .remote(&target.upstream)?
            .download(&target.remote, digest)
            .await?;
        let bytes = skipping(spool::verified(*digest, bytes), offset).inspect_ok(move |_| {
            let _held = &reader;
        });
        Ok(Blob::Arriving(size_bytes, bytes.boxed()))
    }

    /// Requests a range from the upstream by itself. Returns `None` if that is not possible now.
    pub(super) async fn separate_range(
        &self,
        target: &Target,
        digest: &Digest,
        wanted: Range<u64>,
    ) -> Option<ByteStream> {
        let reader = self.blobs.readers.clone().try_acquire_owned().ok()?;
        let remote = self.remote(&target.upstream).ok()?;
        let bytes = remote
            .download_range(&target.remote, digest, wanted)
            .await
            .ok()??;
        Some(
            bytes
                .inspect_ok(move |_| {
                    let _held = &reader;
                })
                .boxed(),
        )
    }

    fn join_fill(
        self: &Arc<Self>,
        target: &Target,
        digest: &Digest,
    ) -> Result<(watch::Receiver<Fill>, Fill)> {
        let (cache, target, digest) = (self.clone(), target.clone(), *digest);
        let (key, repository) = ((target.upstream.name.clone(), digest), target.local.clone());
        let first = Fill {
            repository,
            stage: Stage::Starting,
        };
        self.blobs.fills.join(&self.work, key, first, async move |sender| {
            let outcome = cache.fill(&target, &digest, &sender).await;
            if let Err(error @ (ContentError::Invalid(_) | ContentError::Unavailable(_))) = &outcome {
                tracing::warn!(repository = %target.local, %digest, %error, "failed to cache a blob");
            }
            Fill { repository: target.local, stage: Stage::Done(outcome) }
        })
    }

    async fn fill(
        &self,
        target: &Target,
        digest: &Digest,
        fill: &watch::Sender<Fill>,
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
        fill.send_modify(|fill| fill.stage = Stage::Arriving(size_bytes, spool.clone()));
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
