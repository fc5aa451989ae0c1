//! Writes one object, in parts if it is large.

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use metadata::ids::TicketId;
use metadata::resource::{self, Kind};
use object_store::path::Path;
use object_store::{ObjectStoreExt as _, PutPayload};
use proto::resource::BucketUpload;
use storage::blob::BlobReader;
use tokio::sync::SemaphorePermit;

use crate::{Bucket, BucketError, Result, keys};

pub(crate) const MEMORY_BYTES: usize = 64 << 20;
/// S3 takes no part below 5 MiB, and at most 10,000.
const PART_BYTES: u64 = 8 << 20;
const PARTS_MAX: u64 = 9000;
const PARTS_AT_ONCE: usize = 4;

/// Multipart uploads under way, by object key. Listing the store's own would need an API that not all have.
pub(crate) struct Uploads;

impl Kind for Uploads {
    type Body = BucketUpload;
    const NAME: &'static str = "bucket-upload";
    const IN_BACKUPS: bool = false;
    const IS_BOOKKEEPING: bool = true;

    fn redact(body: BucketUpload) -> BucketUpload {
        body
    }
}

impl Bucket {
    /// The reader checks every chunk, so a corrupt copy never gets there.
    pub(crate) async fn upload(&self, blob: &BlobReader, ticket: TicketId) -> Result<()> {
        self.verify().await?;
        let key = self.store.path(&keys::named(&blob.digest(), ticket));
        if blob.size_bytes() <= PART_BYTES {
            let (payload, _memory) = self.read(blob, 0, blob.size_bytes()).await?;
            return Ok(self.store.objects.put(&key, payload).await.map(drop)?);
        }
        // A crash before this is recorded leaves an upload without parts.
        let upload_id = self.store.multipart.create_multipart(&key).await?;
        // Unique, because a client may repeat its request under the same ticket.
        let name = format!(
            "{key} {}",
            oci::Digest::of(oci::Algorithm::Sha256, upload_id.as_bytes()).hex()
        );
        self.propose(resource::put::<Uploads>(
            &name,
            BucketUpload {
                key: key.to_string(),
                upload_id: upload_id.clone(),
            },
            None,
        )?)
        .await?;
        self.upload_parts(blob, &key, &upload_id).await?;
        self.propose(resource::delete::<Uploads>(&name, None))
            .await
            .map(drop)
    }

    async fn upload_parts(&self, blob: &BlobReader, key: &Path, upload_id: &String) -> Result<()> {
        let (size_bytes, multipart) = (blob.size_bytes(), &self.store.multipart);
        let part_bytes = PART_BYTES.max(size_bytes / PARTS_MAX);
        let starts = (0..size_bytes.div_ceil(part_bytes))
            .map(|number| number * part_bytes)
            .enumerate();
        let parts = stream::iter(starts).map(|(number, start)| async move {
            let (payload, _memory) = self
                .read(blob, start, size_bytes.min(start + part_bytes))
                .await?;
            Ok::<_, BucketError>(multipart.put_part(key, upload_id, number, payload).await?)
        });
        let parts = parts.buffered(PARTS_AT_ONCE).try_collect().await?;
        Ok(multipart
            .complete_multipart(key, upload_id, parts)
            .await
            .map(drop)?)
    }

    async fn read(
        &self,
        blob: &BlobReader,
        mut start: u64,
        end: u64,
    ) -> Result<(PutPayload, Option<SemaphorePermit<'_>>)> {
        let needed = u32::try_from((end - start).min(MEMORY_BYTES as u64)).unwrap_or(0);
        let (memory, mut chunks) = (
            self.memory.acquire_many(needed).await.ok(),
            Vec::<Bytes>::new(),
        );
        while start < end {
            let read = blob
                .read_at(start, usize::try_from(end - start).unwrap_or(usize::MAX))
                .await;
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
