//! Object storage as a holder.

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

/// An object that is written while its bytes arrive. Dropping it abandons it.
#[async_trait]
pub trait ObjectUpload: Send + Sync {
    /// Waits while the store lags far behind.
    async fn keep_up(&mut self, received_bytes: u64);
    /// Does what [`ObjectHolder::put`] does. If it returns false, that is still to be called.
    async fn finish(self: Box<Self>, blob: &BlobReader) -> bool;
}

/// The holder [`NodeId::BUCKET`].
#[async_trait]
pub trait ObjectHolder: Send + Sync + 'static {
    /// Whether the cluster sends its pushes there.
    fn is_in_use(&self) -> bool;
    /// Whether this node has seen that its store is the cluster's.
    fn is_verified(&self) -> bool;
    /// Makes a blob durable under a ticket, by which the log can then count it.
    async fn put(&self, blob: &BlobReader, ticket: TicketId) -> Result<(), PeerError>;
    /// Follows staged bytes; `None` while they are too few for that.
    fn follow(
        self: Arc<Self>,
        _staged: &StagedBlob,
        _ticket: TicketId,
        _work: &Shutdown,
    ) -> Option<Box<dyn ObjectUpload>> {
        None
    }
    /// As [`BlobPeers::fetch`](crate::peers::BlobPeers::fetch), but the bytes are unverified.
    async fn fetch(&self, digest: &Digest, offset_bytes: u64) -> Result<Fetched, PeerError>;
    /// A read got wrong bytes, so the object is to be checked.
    fn suspect(&self, _digest: Digest) {}
    /// Starts a scrub, if this node leads.
    fn start_scrub(&self) {}
    /// Replaces a damaged object with this node's copy.
    async fn repair(&self, _digest: &Digest) -> Result<(), PeerError> {
        Ok(())
    }
    /// Where a client can read the blob by itself, if redirects are on.
    async fn url(&self, digest: &Digest) -> Option<String>;
}

impl Replication {
    /// This node's access to object storage.
    pub fn objects(&self) -> Option<&Arc<dyn ObjectHolder>> {
        self.objects.as_ref()
    }

    /// The same, if pushes to the repository go there. A placement rule with regions keeps them on the nodes.
    ///
    /// # Errors
    /// The state cannot be read.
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

    /// Reads from a node or from the bucket.
    ///
    /// # Errors
    /// [`PeerError`]; `Absent` also for an object that was read and found corrupt, so that a push replaces it.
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
