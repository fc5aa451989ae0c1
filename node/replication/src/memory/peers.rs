//! Implements the requests between nodes over a [`MemoryNetwork`], for tests.

use std::sync::{Arc, Weak};

use async_trait::async_trait;
use bytes::{Bytes, BytesMut};
use futures::{StreamExt, stream};
use metadata::ids::{LogIndex, NodeId, TicketId};
use oci::{Algorithm, Digest};
use storage::blob::{BlobReader, BlobStore, CHUNK_BYTES, StagedBlob, StagedReader};
use storage::error::BlobError;
use tokio::sync::watch;

use super::MemoryNetwork;
use crate::error::PeerError;
use crate::follow::{Follower, Step};
use crate::peers::{BlobPeers, CopyProgress, Fetched, Flow, PushEnd, UploadAnswer, UploadRequest};

/// One node's client for the other nodes of a [`MemoryNetwork`].
pub struct MemoryPeers {
    pub(super) network: Arc<MemoryNetwork>,
    pub(super) this: NodeId,
}

impl MemoryPeers {
    async fn reach(&self, node: NodeId) -> Result<Arc<dyn BlobStore>, PeerError> {
        self.network.pass(self.this, node).await?;
        let state = self.network.lock();
        let member = state
            .members
            .get(&node)
            .ok_or(PeerError::UnknownNode(node))?;
        Ok(member.blobs.clone())
    }

    async fn stage(&self, node: NodeId) -> Result<(Arc<dyn BlobStore>, StagedBlob), PeerError> {
        *self.network.lock().pushes.entry(node).or_default() += 1;
        let blobs = self.reach(node).await?;
        if self.network.lock().refusing.contains(&node) {
            return Err(refused(node, &BlobError::NoSpace));
        }
        let name = format!("push-{:032x}", rand::random::<u128>());
        let staged = blobs
            .stage(&name)
            .await
            .map_err(|error| refused(node, &error))?;
        Ok((blobs, staged))
    }

    async fn receive(
        &self,
        node: NodeId,
        staged: &mut StagedBlob,
        mut source: Follower,
    ) -> Result<PushEnd, PeerError> {
        loop {
            let step = source.next().await?;
            self.network.pass(self.this, node).await?;
            match step {
                Step::Data { bytes, .. } => {
                    staged
                        .append(bytes)
                        .await
                        .map_err(|error| refused(node, &error))?;
                }
                Step::End(end) => return Ok(end),
            }
        }
    }
}

#[async_trait]
impl BlobPeers for MemoryPeers {
    async fn push(
        &self,
        node: NodeId,
        source: StagedReader,
        algorithm: Algorithm,
        end: watch::Receiver<Option<PushEnd>>,
    ) -> Result<(), PeerError> {
        let (blobs, mut staged) = self.stage(node).await?;
        staged.set_algorithm(algorithm);
        match self
            .receive(node, &mut staged, Follower::new(source, end))
            .await
        {
            Ok(end) => {
                commit(node, blobs.as_ref(), staged, end).await?;
                self.network.pass(self.this, node).await
            }
            Err(error) => {
                discard(blobs.as_ref(), staged).await;
                Err(error)
            }
        }
    }

    async fn push_small(&self, node: NodeId, end: PushEnd, body: Bytes) -> Result<(), PeerError> {
        let (blobs, mut staged) = self.stage(node).await?;
        staged
            .append(body)
            .await
            .map_err(|error| refused(node, &error))?;
        commit(node, blobs.as_ref(), staged, end).await?;
        self.network.pass(self.this, node).await
    }

    async fn pin(
        &self,
        node: NodeId,
        digest: &Digest,
        ticket: TicketId,
    ) -> Result<bool, PeerError> {
        let blobs = self.reach(node).await?;
        let pinned = blobs
            .pin(digest, ticket)
            .await
            .map_err(|error| refused(node, &error))?;
        Ok(pinned.is_some())
    }

    async fn fetch(
        &self,
        node: NodeId,
        digest: &Digest,
        offset_bytes: u64,
        _flow: Flow,
    ) -> Result<Fetched, PeerError> {
        *self.network.lock().fetches.entry(node).or_default() += 1;
        let blobs = self.reach(node).await?;
        let reader = blobs
            .open(digest)
            .await
            .map_err(|error| refused(node, &error))?;
        let reader = reader.ok_or(PeerError::Absent {
            node,
            digest: *digest,
        })?;
        let size_bytes = reader.size_bytes();
        if offset_bytes == size_bytes {
            let damaged = blobs.damaged().await;
            if damaged.is_ok_and(|damaged| damaged.contains(digest)) {
                return Err(PeerError::Absent {
                    node,
                    digest: *digest,
                });
            }
        }
        let (limit_bytes, falsify) = {
            let state = self.network.lock();
            (
                state.fetch_limits_bytes.get(&node).copied(),
                state.falsifying.contains(&node),
            )
        };
        let link = Link {
            network: self.network.clone(),
            from: self.this,
            to: node,
        };
        let source = Source {
            link,
            reader,
            offset_bytes,
            stop_bytes: limit_bytes.map(|limit| offset_bytes + limit),
            falsify,
        };
        let bytes = stream::unfold(Some(source), |source| async move {
            let mut source = source?;
            match source.next().await {
                Ok(bytes) if bytes.is_empty() => None,
                Ok(bytes) => Some((Ok(bytes), Some(source))),
                Err(error) => Some((Err(error), None)),
            }
        });
        Ok(Fetched {
            size_bytes,
            bytes: bytes.boxed(),
        })
    }

    async fn make_copy(
        &self,
        node: NodeId,
        digest: &Digest,
        revision: LogIndex,
    ) -> Result<CopyProgress, PeerError> {
        self.network.pass(self.this, node).await?;
        let maker = self
            .network
            .lock()
            .makers
            .get(&node)
            .and_then(Weak::upgrade);
        Ok(maker
            .ok_or(PeerError::UnknownNode(node))?
            .copy_on_demand(*digest, revision))
    }

    async fn upload(
        &self,
        node: NodeId,
        request: UploadRequest,
    ) -> Result<UploadAnswer, PeerError> {
        self.network.pass(self.this, node).await?;
        let uploads = self
            .network
            .lock()
            .members
            .get(&node)
            .and_then(|member| member.uploads.clone());
        let answer = uploads.ok_or(PeerError::UnknownNode(node))?(request).await;
        self.network.pass(self.this, node).await?;
        Ok(answer)
    }

    fn round_trip_us(&self, node: NodeId) -> Option<u64> {
        let state = self.network.lock();
        let link = (self.this, node);
        let alive = state.members.contains_key(&node) && !state.cut.contains(&link);
        alive.then(|| state.round_trips_us.get(&link).copied().unwrap_or(0))
    }

    fn serves_clients(&self, node: NodeId) -> bool {
        self.network.lock().serving.contains(&node)
    }

    fn refuses_copies(&self, node: NodeId) -> bool {
        self.network.lock().unwritable.contains(&node)
    }

    fn is_full(&self, node: NodeId) -> bool {
        self.network.lock().refusing.contains(&node)
    }

    fn reachable(&self) -> Vec<NodeId> {
        let state = self.network.lock();
        let alive = |node: &NodeId| *node != self.this && !state.cut.contains(&(self.this, *node));
        state.members.keys().copied().filter(alive).collect()
    }
}

struct Link {
    network: Arc<MemoryNetwork>,
    from: NodeId,
    to: NodeId,
}

/// A blob being fetched.
struct Source {
    link: Link,
    reader: BlobReader,
    offset_bytes: u64,
    /// The offset at which the fetch fails with an injected error, if any.
    stop_bytes: Option<u64>,
    falsify: bool,
}

impl Source {
    async fn next(&mut self) -> Result<Bytes, PeerError> {
        let node = self.link.to;
        self.link.network.pass(self.link.from, node).await?;
        let left = self
            .stop_bytes
            .map_or(u64::MAX, |stop| stop - self.offset_bytes);
        let limit_bytes = usize::try_from(left).unwrap_or(usize::MAX).min(CHUNK_BYTES);
        if limit_bytes == 0 && self.offset_bytes < self.reader.size_bytes() {
            return Err(PeerError::Unreachable {
                node,
                reason: "the fetch was interrupted".into(),
            });
        }
        if self.offset_bytes >= self.reader.size_bytes() {
            return Ok(Bytes::new());
        }
        let read = self.reader.read_at(self.offset_bytes, limit_bytes).await;
        let mut bytes = read.map_err(|error| refused(node, &error))?;
        self.offset_bytes += bytes.len() as u64;
        if std::mem::take(&mut self.falsify) {
            let mut wrong = BytesMut::from(bytes);
            wrong[0] ^= 1;
            bytes = wrong.freeze();
        }
        Ok(bytes)
    }
}

fn refused(node: NodeId, error: &BlobError) -> PeerError {
    PeerError::Refused {
        node,
        reason: error.to_string(),
    }
}

async fn commit(
    node: NodeId,
    blobs: &dyn BlobStore,
    staged: StagedBlob,
    end: PushEnd,
) -> Result<(), PeerError> {
    match blobs.commit(staged, &end.digest, end.ticket).await {
        Ok(_) => Ok(()),
        Err((error, staged)) => {
            if let Some(staged) = staged {
                discard(blobs, staged).await;
            }
            Err(refused(node, &error))
        }
    }
}

/// Discards a staged blob. Errors are ignored, because leftover files are cleaned up at the next startup.
async fn discard(blobs: &dyn BlobStore, staged: StagedBlob) {
    let _ = blobs.discard(staged).await;
}
