//! The interface through which replication treats object storage like another node that holds blobs.

use std::sync::Arc;

use async_trait::async_trait;
use metadata::ids::{NodeId, TicketId};
use metadata::log;
use metadata::placement::Topology;
use oci::{Digest, RepositoryName};
use runtime::Shutdown;
use storage::blob::{BlobReader, StagedBlob};

use crate::Replication;
use crate::error::{PeerError, ReplicationError};
use crate::peers::{Fetched, Flow};

/// An upload to object storage that runs while the client is still sending the blob. Dropping it cancels the upload.
#[async_trait]
pub trait ObjectUpload: Send + Sync {
    /// Applies backpressure: waits until the upload to the store is no longer far behind `received_bytes`.
    async fn keep_up(&mut self, received_bytes: u64);
    /// Completes the upload, with the same effect as [`ObjectHolder::put`]. If this returns false, the caller must
    /// upload the blob with `put` instead.
    async fn finish(self: Box<Self>, blob: &BlobReader) -> bool;
}

/// Access to the blobs in object storage. The metadata lists the bucket as a holder with the node ID
/// [`NodeId::BUCKET`].
#[async_trait]
pub trait ObjectHolder: Send + Sync + 'static {
    /// Returns true if the cluster stores pushed blobs in the bucket.
    fn is_in_use(&self) -> bool;
    /// Returns true if this node has verified that its configured bucket belongs to this cluster.
    fn is_verified(&self) -> bool;
    /// Uploads a blob durably. The caller can then record the copy in the Raft log, using the same `ticket`.
    async fn put(&self, blob: &BlobReader, ticket: TicketId) -> Result<(), PeerError>;
    /// Starts uploading a blob that is still being received. Returns `None` if that is not possible yet, for example
    /// because too few bytes have arrived for a multipart upload.
    fn follow(
        self: Arc<Self>,
        _staged: &StagedBlob,
        _ticket: TicketId,
        _work: &Shutdown,
    ) -> Option<Box<dyn ObjectUpload>> {
        None
    }
    /// Reads a blob from the bucket. Unlike [`BlobPeers::fetch`](crate::peers::BlobPeers::fetch), this does not verify
    /// the bytes.
    async fn fetch(&self, digest: &Digest, offset_bytes: u64) -> Result<Fetched, PeerError>;
    /// Schedules a check of the blob's object, after a read of it returned corrupt data.
    fn suspect(&self, _digest: Digest) {}
    /// Starts a scrub of the bucket if this node is the leader.
    fn start_scrub(&self) {}
    /// Replaces a damaged object with this node's copy.
    async fn repair(&self, _digest: &Digest) -> Result<(), PeerError> {
        Ok(())
    }
    /// Uploads this node's file of a blob, and records the object in the Raft log.
    async fn copy_from_disk(&self, _digest: &Digest) -> Result<(), PeerError> {
        Ok(())
    }
    /// Returns a presigned URL from which a client can download the blob. Returns `None` if redirects are disabled, the
    /// blob is not in the bucket, or signing fails.
    async fn url(&self, digest: &Digest) -> Option<String>;
}

impl Replication {
    /// Returns this node's client for object storage, if a bucket is configured.
    pub fn objects(&self) -> Option<&Arc<dyn ObjectHolder>> {
        self.objects.as_ref()
    }

    /// Returns the client for object storage if blobs pushed to `repository` are stored there. If a placement rule
    /// restricts the repository to certain regions, its blobs stay on the nodes.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn objects_for(
        &self,
        repository: &RepositoryName,
    ) -> Result<Option<&Arc<dyn ObjectHolder>>, ReplicationError> {
        let Some(objects) = self.objects().filter(|objects| objects.is_in_use()) else {
            return Ok(None);
        };
        let topology = log::read(&*self.log, Topology::load)?;
        Ok(topology
            .may_store(&[topology.rule_of(repository)], NodeId::BUCKET)
            .then_some(objects))
    }

    /// Reads a blob from a node or from the bucket.
    ///
    /// # Errors
    /// Returns a [`PeerError`]. An object that is known to be corrupt is reported as `Absent`, so that a push replaces
    /// it.
    pub async fn fetch(
        &self,
        holder: NodeId,
        digest: &Digest,
        _size_bytes: u64,
        offset_bytes: u64,
        flow: Flow,
    ) -> Result<Fetched, PeerError> {
        match self.objects() {
            _ if holder != NodeId::BUCKET => {
                self.peers.fetch(holder, digest, offset_bytes, flow).await
            }
            Some(objects) => objects.fetch(digest, offset_bytes).await,
            None => Err(PeerError::Refused {
                node: holder,
                reason: "this node has no [bucket] in its configuration".to_owned(),
            }),
        }
    }
}
