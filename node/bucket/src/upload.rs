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

pub(crate) const MEMORY_BYTES: usize = 64 << 20;
/// S3 takes no part below 5 MiB, and at most 10,000.
pub(crate) const PART_BYTES: u64 = 8 << 20;
pub(crate) const PARTS_MAX: u64 = 9000;
const PARTS_AT_ONCE: usize = 4;

/// Multipart uploads under way, by object key. Listing the store's own would need an API that not all have.
pub(crate) struct Uploads;

impl Kind for Uploads {
    type Body = BucketUpload;
    const NAME: &'static str = "bucket-upload";
    const IS_BOOKKEEPING: bool = true;

    fn redact(body: BucketUpload) -> BucketUpload {
        body
    }
}

/// A multipart upload that the leader aborts if its ticket closes first.
pub(crate) struct Multipart {
    path: Path,
    id: String,
    /// Its name among [`Uploads`].
    pub(crate) record: String,
    pub(crate) parts: Vec<PartId>,
}

/// The bytes of one request, and their share of the node's memory.
pub(crate) type Part<'a> = (PutPayload, Option<SemaphorePermit<'a>>);

impl Bucket {
    /// The reader checks every chunk, so a corrupt copy never gets there.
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
        // A crash before this is recorded leaves an upload without parts.
        let path = self.store.path(key);
        let id = self.store.client.multipart.create_multipart(&path).await?;
        // Unique, because a client may repeat its request under the same ticket.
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

    /// `sent` learns how many parts the upload has.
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
        let needed = u32::try_from((end - start).min(MEMORY_BYTES as u64)).unwrap_or(0);
        let (memory, mut chunks) = (
            self.memory.acquire_many(needed).await.ok(),
            Vec::<Bytes>::new(),
        );
        while start < end {
            let read = read_at(start, usize::try_from(end - start).unwrap_or(usize::MAX)).await;
            let chunk = read.map_err(|error| BucketError::Source(error.to_string()))?;
            if chunk.is_empty() {
                return Err(BucketError::Source("it ends early".to_owned()));
            }
            start += chunk.len() as u64;
            chunks.push(chunk);
        }
        Ok((chunks.into_iter().collect(), memory))
    }
}
