//! Uploads a blob to the bucket while the client is still pushing it, so that the final request of the push finishes
//! quickly.
//!
//! Clients send the digest only at the end, so the object's key cannot contain it. The replicated state records which
//! blob the object holds.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use metadata::bucket::Streamed;
use metadata::command::{ChangeResources, Command};
use metadata::ids::TicketId;
use metadata::resource::{self, ABSENT};
use oci::{Algorithm, Hasher};
use proto::resource::StreamedObject;
use replication::objects::ObjectUpload;
use runtime::Shutdown;
use storage::blob::{BlobReader, StagedReader};
use tokio::sync::{Mutex, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::failures::Folder;
use crate::upload::{Multipart, PART_BYTES, PARTS_MAX, Part, Uploads};
use crate::{Bucket, BucketError, Result, keys};

/// The maximum number of bytes that may have been received from a client but not yet sent to the bucket. This limit
/// must exceed the size of one part, plus the received bytes that are still in write buffers and cannot be read back
/// yet.
const LEAD_BYTES: u64 = 4 * PART_BYTES;
/// A client that has waited this long for the bucket may send this many more bytes. Otherwise a load balancer would
/// treat the closed TCP window as a dead machine.
const TRICKLE: (u64, Duration) = (1 << 20, Duration::from_secs(4));

/// The hash of the bytes sent to the bucket. An unfinished upload has no checksums on disk yet, so its bytes are hashed
/// again to detect corruption.
type Hashed = Arc<Mutex<Hasher>>;

pub(crate) struct Streaming {
    bucket: Arc<Bucket>,
    ticket: TicketId,
    key: String,
    hashed: Hashed,
    sent_parts: watch::Receiver<u64>,
    /// The client need not wait until it has sent this many bytes.
    admitted_bytes: u64,
    stop: CancellationToken,
    task: AbortOnDropHandle<Result<Multipart>>,
}

fn hashing<'a>(
    parts: BoxStream<'a, Result<Part<'a>>>,
    hashed: Hashed,
) -> BoxStream<'a, Result<Part<'a>>> {
    let hash = move |part: Part<'a>| {
        let (hashed, payload) = (hashed.clone(), part.0.clone());
        async move {
            let update = move || {
                payload
                    .iter()
                    .for_each(|bytes| hashed.blocking_lock().update(bytes))
            };
            runtime::blocking(update)
                .await
                .map_err(|error| BucketError::Source(error.to_string()))?;
            Ok(part)
        }
    };
    parts.and_then(hash).boxed()
}

impl Bucket {
    /// Yields each full part of the upload as it arrives. The stream ends when `stop` is cancelled or the upload's data
    /// is no longer available.
    fn staged_parts<'a>(
        &'a self,
        staged: &'a StagedReader,
        stop: &'a CancellationToken,
    ) -> BoxStream<'a, Result<Part<'a>>> {
        let next = move |number: u64| async move {
            let (range, mut follower) = (
                number * PART_BYTES..(number + 1) * PART_BYTES,
                staged.clone(),
            );
            stop.run_until_cancelled(follower.wait_beyond(range.end - 1))
                .await?
                .filter(|_| number < PARTS_MAX)?;
            let part = self
                .read(range, |start, limit| staged.read_at(start, limit))
                .await
                .ok()?;
            Some((Ok(part), number + 1))
        };
        stream::unfold(0, next).boxed()
    }
}

impl Streaming {
    pub(crate) fn start(
        bucket: Arc<Bucket>,
        staged: StagedReader,
        ticket: TicketId,
        work: &Shutdown,
    ) -> Streaming {
        let (key, hashed) = (
            keys::streamed(ticket),
            Arc::new(Mutex::new(Hasher::new(Algorithm::Sha256))),
        );
        let ((sent, sent_parts), stop) = (watch::channel(0), work.token().child_token());
        let shared = (bucket.clone(), key.clone(), hashed.clone(), stop.clone());
        let follow = async move {
            let (bucket, key, hashed, stop) = shared;
            bucket.require_writable().await?;
            let mut upload = bucket.open_multipart(&key).await?;
            let parts = hashing(bucket.staged_parts(&staged, &stop), hashed);
            bucket
                .put_parts(&mut upload, parts, |count| {
                    sent.send_modify(|parts| *parts = count)
                })
                .await?;
            Ok(upload)
        };
        let task = AbortOnDropHandle::new(work.spawn("stream to the bucket", follow));
        Streaming {
            bucket,
            ticket,
            key,
            hashed,
            sent_parts,
            admitted_bytes: 0,
            stop,
            task,
        }
    }

    async fn complete(self, blob: &BlobReader) -> Result<bool> {
        if blob.digest().algorithm() != Algorithm::Sha256
            || blob.size_bytes() > PARTS_MAX * PART_BYTES
        {
            return Ok(false);
        }
        self.stop.cancel();
        let (bucket, mut upload) = (
            &self.bucket,
            self.task
                .await
                .map_err(|error| BucketError::Source(error.to_string()))??,
        );
        let rest = hashing(
            bucket.parts_of(blob, upload.parts.len() as u64, PART_BYTES),
            self.hashed.clone(),
        );
        bucket.put_parts(&mut upload, rest, |_| {}).await?;
        if self.hashed.lock().await.clone().finish() != blob.digest() {
            return Err(BucketError::Source(
                "the parts sent to the bucket do not match the blob's digest".to_owned(),
            ));
        }
        let completed = bucket.complete(&mut upload).await;
        bucket.written(Folder::Blobs, blob.size_bytes(), completed)?;
        let record = StreamedObject {
            digest: blob.digest().to_string(),
            key: self.key,
        };
        // Make both changes in one log entry. If the leader has already aborted the upload and deleted the upload's
        // record, the whole entry is then rejected.
        let change = ChangeResources {
            puts: vec![resource::put_command::<Streamed>(
                &self.ticket.as_u64().to_string(),
                record,
                Some(ABSENT),
            )?],
            deletes: vec![resource::delete_command::<Uploads>(&upload.record, None)],
        };
        bucket
            .propose(Command::ChangeResources(change))
            .await
            .map(|_| true)
    }
}

#[async_trait]
impl ObjectUpload for Streaming {
    async fn keep_up(&mut self, received_bytes: u64) {
        if received_bytes <= self.admitted_bytes {
            return;
        }
        // The wait fails if the upload to the bucket has ended. Ignore that, and let the client continue.
        let caught_up =
            (self.sent_parts).wait_for(|parts| parts * PART_BYTES + LEAD_BYTES >= received_bytes);
        if tokio::time::timeout(TRICKLE.1, caught_up).await.is_err() {
            self.admitted_bytes = received_bytes + TRICKLE.0;
        }
    }

    async fn finish(self: Box<Self>, blob: &BlobReader) -> bool {
        let outcome = self.complete(blob).await;
        outcome.inspect_err(|error| tracing::warn!(%error, "failed to stream a blob to the bucket; sending it again")).unwrap_or(false)
    }
}
