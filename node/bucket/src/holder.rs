//! Implements `ObjectHolder`, through which replication reads blobs from the bucket and writes blobs to it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use futures::TryStreamExt as _;
use metadata::bucket;
use metadata::ids::{NodeId, TicketId};
use object_store::ObjectStoreExt as _;
use object_store::path::Path;
use objects::Failure;
use oci::Digest;
use replication::error::PeerError;
use replication::objects::{ObjectHolder, ObjectUpload};
use replication::peers::Fetched;
use runtime::Shutdown;
use storage::blob::{BlobReader, StagedBlob};

use crate::stream::Streaming;
use crate::upload::PART_BYTES;
use crate::{Bucket, BucketError, keys};

const URL_LIFETIME: Duration = Duration::from_secs(20 * 60);

fn unreachable(error: impl Into<BucketError>) -> PeerError {
    PeerError::Unreachable {
        node: NodeId::BUCKET,
        reason: error.into().to_string(),
    }
}

impl Bucket {
    fn locate(&self, digest: &Digest) -> crate::Result<Option<(Path, u64)>> {
        Ok(self
            .look(|view| keys::locate(view, digest))?
            .map(|object| (self.store.path(&object.key), object.size_bytes)))
    }
}

#[async_trait]
impl ObjectHolder for Bucket {
    fn is_in_use(&self) -> bool {
        Bucket::is_in_use(self)
    }

    fn is_verified(&self) -> bool {
        self.verified().is_some()
    }

    async fn put(&self, blob: &BlobReader, ticket: TicketId) -> Result<(), PeerError> {
        self.upload(blob, ticket).await.map_err(unreachable)
    }

    fn follow(
        self: Arc<Self>,
        staged: &StagedBlob,
        ticket: TicketId,
        work: &Shutdown,
    ) -> Option<Box<dyn ObjectUpload>> {
        if staged.len_bytes() <= PART_BYTES || !self.is_leased() {
            return None;
        }
        Some(Box::new(Streaming::start(
            self,
            staged.reader(),
            ticket,
            work,
        )))
    }

    async fn fetch(&self, digest: &Digest, offset_bytes: u64) -> Result<Fetched, PeerError> {
        let absent = PeerError::Absent {
            node: NodeId::BUCKET,
            digest: *digest,
        };
        let Some((path, size_bytes)) = self.locate(digest).map_err(unreachable)? else {
            return Err(absent);
        };
        let (suspects, digest, key) = (self.suspects.clone(), *digest, self.store.key(&path));
        let is_damaged = self.look(|view| bucket::is_damaged(view, &digest));
        let is_damaged = is_damaged.map_err(unreachable)?;
        // Callers read at the end of a blob only to check that the blob exists. In that case, report a damaged object
        // as absent, so that a pushing client uploads the blob again. A pull still tries to read the object, since the
        // object may have been restored.
        if offset_bytes >= size_bytes && (is_damaged || suspects.contains(&digest, &key)) {
            return Err(absent);
        }
        let reached = Arc::new(AtomicU64::new(offset_bytes.min(size_bytes)));
        let (failures, at) = (self.failures.clone(), reached.clone());
        let failed = move |error| {
            if !Failure::of(&error).is_of_object() {
                failures.note_read(digest, at.load(Ordering::Relaxed), &error);
                return unreachable(error);
            }
            suspects.add(digest, key.clone());
            let node = NodeId::BUCKET;
            PeerError::Absent { node, digest }
        };
        let client = &self.store.client;
        if offset_bytes < size_bytes {
            let object = client.read(&path, offset_bytes).await.map_err(&failed)?;
            if is_damaged {
                self.suspect(digest);
            }
            let bytes = object.bytes.inspect_ok(move |piece| {
                reached.fetch_add(piece.len() as u64, Ordering::Relaxed);
            });
            return Ok(Fetched {
                size_bytes: object.meta.size,
                bytes: Box::pin(bytes.map_err(failed)),
            });
        }
        let stored = match client.objects.head(&path).await {
            Ok(stored) if stored.size == size_bytes => stored,
            // A failed HEAD request does not show whether the object is damaged or the store is failing, so send a GET
            // request.
            _ => client.read(&path, 0).await.map_err(failed)?.meta,
        };
        if stored.size != size_bytes {
            self.suspect(digest);
            return Err(absent);
        }
        Ok(Fetched {
            size_bytes,
            bytes: Box::pin(futures::stream::empty()),
        })
    }

    fn suspect(&self, digest: Digest) {
        if let Ok(Some(object)) = self.look(|view| keys::locate(view, &digest)) {
            self.suspects.add(digest, object.key);
        }
    }

    fn start_scrub(&self) {
        if self.log.is_leader() {
            self.scrub_requests.fetch_add(1, Ordering::Relaxed);
        }
    }

    async fn repair(&self, digest: &Digest) -> Result<(), PeerError> {
        self.replace_damaged(digest).await.map_err(unreachable)
    }

    async fn copy_from_disk(&self, digest: &Digest) -> Result<(), PeerError> {
        let copied = Bucket::copy_from_disk(self, *digest).await;
        copied.map_err(unreachable)
    }

    async fn url(&self, digest: &Digest) -> Option<String> {
        let (signer, (key, _)) = (
            self.store.client.signer.as_ref()?,
            self.locate(digest).ok()??,
        );
        let signed = signer
            .signed_url(http::Method::GET, &key, URL_LIFETIME)
            .await;
        signed
            .inspect_err(|error| tracing::warn!(%error, "failed to presign a URL"))
            .ok()
            .map(String::from)
    }
}
