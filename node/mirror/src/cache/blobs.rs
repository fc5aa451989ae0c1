//! Blobs: one download for the whole cluster, streamed to its clients and stored at the same time.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryStreamExt as _};
use metadata::ids::LogIndex;
use metadata::query;
use oci::{Digest, RepositoryName};
use proto::mirror::blob_frame::{Frame, Start};
use proto::mirror::{BlobFrame, FetchRequest};
use tokio::sync::{Semaphore, watch};

use super::spool::Spool;
use super::{Cache, Target};
use crate::store::ByteStream;
use crate::{MirrorError, Result};

const DOWNLOADS_AT_ONCE: usize = 64;
/// Including those that wait for their turn.
const FILLS_MAX: usize = 4096;
/// Clients of downloads under way; further ones wait until their blob is stored.
const READERS_MAX: usize = 256;

/// A blob of an upstream.
pub enum Blob {
    /// The repository has it from this log index on.
    Stored(LogIndex),
    /// Its size, if the upstream announced it, and its bytes. The stream fails before its end if they are wrong.
    Arriving(Option<u64>, ByteStream),
}

#[derive(Clone)]
enum Stage {
    Starting,
    Arriving(Option<u64>, Spool),
    Done(Result<LogIndex>),
}

#[derive(Clone)]
struct Fill {
    repository: RepositoryName,
    stage: watch::Receiver<Stage>,
}

pub(super) struct State {
    directory: PathBuf,
    /// By upstream and digest.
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
        self.fills.lock().unwrap_or_else(PoisonError::into_inner)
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
    /// A blob that the repository does not have. With `waits`, the result is [`Blob::Stored`].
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
        };
        for owner in self.owners(target, &request.reference)? {
            let Some(mut frames) = self.peers.blob(owner, request.clone()).await else {
                continue;
            };
            match frames.next().await.and_then(|frame| frame.frame) {
                Some(Frame::StoredAt(index)) => return Ok(Blob::Stored(LogIndex(index))),
                Some(Frame::Start(start)) => {
                    return Ok(Blob::Arriving(
                        start.size_bytes,
                        frames.map(unframed).boxed(),
                    ));
                }
                Some(Frame::Failure(failure)) => return Err(failure.into()),
                Some(Frame::Data(_)) | None => {}
            }
        }
        self.fetch_blob(target, digest, waits).await
    }

    /// The size of a blob upstream, by HEAD.
    pub async fn blob_size(&self, target: &Target, digest: &Digest) -> Result<Option<u64>> {
        self.remote(&target.upstream)?
            .blob_size(&target.remote, digest)
            .await
    }

    /// The owner's side of a forwarded miss. `None` if this node does not know the upstream.
    pub async fn serve_blob(
        self: &Arc<Self>,
        request: &FetchRequest,
    ) -> Option<BoxStream<'static, BlobFrame>> {
        let (target, digest) = (
            self.target(&request.repository).ok()??,
            Digest::parse(&request.reference).ok()?,
        );
        let (first, bytes) = match self.fetch_blob(&target, &digest, request.waits).await {
            Ok(Blob::Stored(index)) => (Frame::StoredAt(index.0), None),
            Ok(Blob::Arriving(size_bytes, bytes)) => {
                (Frame::Start(Start { size_bytes }), Some(bytes))
            }
            Err(error) => (Frame::Failure(error.into()), None),
        };
        let rest = stream::iter(bytes)
            .flatten()
            .map(|bytes| bytes.map_or_else(|error| Frame::Failure(error.into()), Frame::Data));
        Some(stream::iter([first]).chain(rest).map(framed).boxed())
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
            } = self.join_fill(target, digest)?;
            // Another repository's download shows nothing about this one; the next round mounts it after a HEAD.
            let is_own = repository == target.local;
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
                Stage::Done(outcome) if is_own => return outcome.map(Blob::Stored),
                _ => {}
            }
        }
    }

    fn join_fill(self: &Arc<Self>, target: &Target, digest: &Digest) -> Result<Fill> {
        let (key, mut fills) = ((target.upstream.name.clone(), *digest), self.blobs.fills());
        if let Some(fill) = fills.get(&key) {
            return Ok(fill.clone());
        } else if fills.len() >= FILLS_MAX {
            return Err(MirrorError::unavailable("too many blobs are being fetched"));
        }
        let (sender, stage) = watch::channel(Stage::Starting);
        let fill = Fill {
            repository: target.local.clone(),
            stage,
        };
        fills.insert(key.clone(), fill.clone());
        let (cache, target) = (self.clone(), target.clone());
        self.background("cache a blob", async move {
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
    ) -> Result<LogIndex> {
        let (local, remote) = (
            self.writer(&target.upstream.name),
            self.remote(&target.upstream)?,
        );
        if let Some(index) = local.has_blob(&target.local, digest).await? {
            return Ok(index);
        }
        // Only from the same upstream: another could claim the digest of a private blob.
        let prefix = format!("{}/", target.upstream.name);
        if local.look(|view| {
            query::is_linked_by(view, digest, |name| name.as_str().starts_with(&prefix))
        })? {
            remote.blob_size(&target.remote, digest).await?;
            if let Some(index) = local.mount(None, &target.local, digest).await? {
                return Ok(index);
            }
        }
        let _turn = self.blobs.downloads.acquire().await;
        let (size_bytes, bytes) = remote.download(&target.remote, digest).await?;
        let (spool, download) = Spool::new(self.blobs.directory.clone(), *digest, bytes).await?;
        stage.send_replace(Stage::Arriving(size_bytes, spool.clone()));
        // Its size limit and its check for free space bound the spool, too: a failure ends the download.
        let store = local.store_blob(&target.local, digest, size_bytes, spool.read());
        Ok(tokio::try_join!(download, store)?.1)
    }
}
