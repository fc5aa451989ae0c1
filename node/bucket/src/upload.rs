//! Writes one object, in parts if it is large.

use std::ops::Range;

use bytes::Bytes;
use futures::stream::{BoxStream, FuturesOrdered};
use futures::{StreamExt as _, stream};
use metadata::ids::TicketId;
use metadata::resource::{self, Kind};
use object_store::multipart::PartId;
use object_store::path::Path;
use object_store::{ObjectStoreExt as _, PutPayload};
use proto::resource::BucketUpload;
use storage::blob::BlobReader;
use storage::error::BlobError;
use tokio::sync::SemaphorePermit;

use crate::failures::Folder;
use crate::{Bucket, BucketError, Result, keys};

/// The size of each part of a multipart upload. S3 requires parts of at least 5 MiB, and allows at most 10,000 parts.
pub(crate) const PART_BYTES: u64 = 8 << 20;
pub(crate) const PARTS_MAX: u64 = 9000;

/// Returns the memory for the parts of all uploads. A part that is larger than this is sent alone.
pub(crate) fn memory_bytes() -> usize {
    runtime::MemoryLimit::current().scale(64 << 20)
}
const PARTS_AT_ONCE: usize = 4;

/// The records of multipart uploads in progress, by object key. They are kept in the replicated state because not every
/// store can list its multipart uploads.
pub(crate) struct Uploads;

impl Kind for Uploads {
    type Body = BucketUpload;
    const NAME: &'static str = "bucket-upload";
    const IS_BOOKKEEPING: bool = true;

    fn redact(body: BucketUpload) -> BucketUpload {
        body
    }
}

/// A multipart upload in progress. The leader aborts it if its ticket (the upload's lease) is closed before it
/// completes.
pub(crate) struct Multipart {
    path: Path,
    id: String,
    /// The name of this upload's record in [`Uploads`].
    pub(crate) record: String,
    pub(crate) parts: Vec<PartId>,
}

/// The body of one upload request, with the permit that counts it against the node's memory limit.
pub(crate) type Part<'a> = (PutPayload, Option<SemaphorePermit<'a>>);

impl Bucket {
    /// Uploads a blob to the bucket. `blob` verifies each chunk as it is read, so a corrupt copy is never uploaded.
    pub(crate) async fn upload(&self, blob: &BlobReader, ticket: TicketId) -> Result<()> {
        self.require_writable().await?;
        let outcome = self.write(blob, &keys::named(&blob.digest(), ticket)).await;
        self.written(Folder::Blobs, blob.size_bytes(), outcome)
    }

    async fn write(&self, blob: &BlobReader, key: &str) -> Result<()> {
        if blob.size_bytes() <= PART_BYTES {
            let (payload, _memory) = self
                .read(0..blob.size_bytes(), |start, limit| {
                    blob.read_at(start, limit)
                })
                .await?;
            return Ok(self
                .store
                .client
                .objects
                .put(&self.store.path(key), payload)
                .await
                .map(drop)?);
        }
        let mut upload = self.open_multipart(key).await?;
        let parts = self.parts_of(blob, 0, PART_BYTES.max(blob.size_bytes() / PARTS_MAX));
        self.put_parts(&mut upload, parts, |_| {}).await?;
        self.complete(&mut upload).await?;
        self.propose(resource::delete::<Uploads>(&upload.record, None))
            .await
            .map(drop)
    }

    pub(crate) async fn open_multipart(&self, key: &str) -> Result<Multipart> {
        // If the node crashes before the upload is recorded below, the upload is never aborted. It has no parts yet, so
        // it takes no space.
        let path = self.store.path(key);
        let id = self.store.client.multipart.create_multipart(&path).await?;
        // Include the upload ID in the record's name, because a client's retry can start a second upload for the same
        // object key.
        let record = format!(
            "{path} {}",
            oci::Digest::of(oci::Algorithm::Sha256, id.as_bytes()).hex()
        );
        let body = BucketUpload {
            key: path.to_string(),
            upload_id: id.clone(),
        };
        self.propose(resource::put::<Uploads>(&record, body, None)?)
            .await?;
        Ok(Multipart {
            path,
            id,
            record,
            parts: Vec::new(),
        })
    }

    pub(crate) fn parts_of<'a>(
        &'a self,
        blob: &'a BlobReader,
        first: u64,
        part_bytes: u64,
    ) -> BoxStream<'a, Result<Part<'a>>> {
        let range = move |number: u64| {
            number * part_bytes..blob.size_bytes().min((number + 1) * part_bytes)
        };
        stream::iter(first..blob.size_bytes().div_ceil(part_bytes))
            .then(move |number| self.read(range(number), |start, limit| blob.read_at(start, limit)))
            .boxed()
    }

    /// Uploads `parts` concurrently. After each part, calls `sent` with the number of parts uploaded so far.
    pub(crate) async fn put_parts<'a>(
        &'a self,
        upload: &mut Multipart,
        mut parts: BoxStream<'a, Result<Part<'a>>>,
        sent: impl Fn(u64),
    ) -> Result<()> {
        let (path, id, mut sending, mut has_ended) =
            (&upload.path, &upload.id, FuturesOrdered::new(), false);
        loop {
            tokio::select! {
                part = parts.next(), if !has_ended && sending.len() < PARTS_AT_ONCE => match part.transpose()? {
                    Some((payload, memory)) => {
                        let put = self.store.client.multipart.put_part(path, id, upload.parts.len() + sending.len(), payload);
                        sending.push_back(async move {
                            let _memory = memory;
                            put.await
                        });
                    }
                    None => has_ended = true,
                },
                Some(part) = sending.next() => {
                    upload.parts.push(part?);
                    sent(upload.parts.len() as u64);
                }
                else => return Ok(()),
            }
        }
    }

    pub(crate) async fn complete(&self, upload: &mut Multipart) -> Result<()> {
        let parts = std::mem::take(&mut upload.parts);
        Ok(self
            .store
            .client
            .multipart
            .complete_multipart(&upload.path, &upload.id, parts)
            .await
            .map(drop)?)
    }

    pub(crate) async fn read<F: Future<Output = std::result::Result<Bytes, BlobError>>>(
        &self,
        Range { mut start, end }: Range<u64>,
        read_at: impl Fn(u64, usize) -> F,
    ) -> Result<Part<'_>> {
        let needed = u32::try_from((end - start).min(memory_bytes() as u64)).unwrap_or(0);
        let (memory, mut chunks) = (
            self.memory.acquire_many(needed).await.ok(),
            Vec::<Bytes>::new(),
        );
        while start < end {
            let read = read_at(start, usize::try_from(end - start).unwrap_or(usize::MAX)).await;
            let chunk = read.map_err(|error| BucketError::Source(error.to_string()))?;
            if chunk.is_empty() {
                return Err(BucketError::Source(
                    "the blob's data is shorter than its recorded size".to_owned(),
                ));
            }
            start += chunk.len() as u64;
            chunks.push(chunk);
        }
        Ok((chunks.into_iter().collect(), memory))
    }
}
