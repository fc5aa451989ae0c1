//! Chooses the source of a transfer: a node in the same region if possible, or else the nearest node that holds the
//! blob.

use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use metadata::ids::NodeId;
use storage::blob::StagedBlob;
use storage::error::BlobError;
use storage::failpoints::blob_hit;
use tokio::time::sleep;

use super::{HELD_BACK_BYTES, Purpose, Transfer};
use crate::error::PeerError;
use crate::fetch::Failure;
use crate::fetch::pace::START_BYTES;
use crate::peers::{BlobPart, ByteStream, Flow, OnMiss};

const FAILED_NEIGHBOURS_MAX: usize = 3;
const POLL_INTERVAL: Duration = Duration::from_millis(200);

pub(super) async fn until(holds: impl Fn() -> bool) {
    loop {
        sleep(POLL_INTERVAL).await;
        if holds() {
            return;
        }
    }
}

impl Transfer {
    /// Tries each source in turn until the whole blob has been received.
    pub(super) async fn receive_round(&mut self, staged: &mut StagedBlob) -> Result<(), Failure> {
        while !self.is_complete()
            && self.failed_neighbours.len() < FAILED_NEIGHBOURS_MAX
            && let Some(neighbour) = self
                .replication
                .neighbour(&self.digest, self.size_bytes, &self.failed_neighbours)
                .await
        {
            let is_background = self.is_background();
            let on_miss = neighbour
                .fills_at
                .map_or(OnMiss::Refuse, |revision| OnMiss::Fill {
                    is_background,
                    revision,
                });
            if !self.try_source(neighbour.node, on_miss, staged).await? {
                self.failed_neighbours.push(neighbour.node);
            }
        }
        for node in self.replication.nearest_first(&self.digest, &self.holders) {
            if self.is_complete() {
                break;
            } else if self.replication.is_gone(node) {
                // Skip an unresponsive node that is marked as down or is in a lost region. Waiting for it to time out
                // would only delay the client's 503 response.
                self.is_cut_off = true;
            } else {
                self.try_source(node, OnMiss::Report, staged).await?;
            }
        }
        Ok(())
    }

    /// Continues the transfer from `node`. Returns false if that node failed, and an error if this node failed.
    async fn try_source(
        &mut self,
        node: NodeId,
        on_miss: OnMiss,
        staged: &mut StagedBlob,
    ) -> Result<bool, Failure> {
        match self.receive_from(node, on_miss, staged).await {
            Ok(()) => Ok(true),
            Err(Interruption::Peer(PeerError::Absent { .. })) if on_miss != OnMiss::Report => {
                Ok(false)
            }
            Err(Interruption::Peer(error)) => {
                self.is_cut_off |=
                    matches!(error, PeerError::Unreachable { .. } | PeerError::Timeout(_));
                let (offset_bytes, source) = (
                    self.received_bytes,
                    if on_miss == OnMiss::Report {
                        "holder"
                    } else {
                        "neighbour"
                    },
                );
                tracing::warn!(peer = %node, digest = %self.digest, offset_bytes, %error, "failed to fetch a blob from a {source}");
                Ok(false)
            }
            Err(Interruption::Local(error)) => Err(self.local_failure(&error)),
        }
    }

    /// Receives the rest of the blob from `node`.
    ///
    /// `node` may itself still be fetching the blob at the limited background rate. If a client then starts waiting for
    /// the blob, this returns early, so that the caller can repeat the request without the rate limit.
    async fn receive_from(
        &mut self,
        node: NodeId,
        on_miss: OnMiss,
        staged: &mut StagedBlob,
    ) -> Result<(), Interruption> {
        let flow = if self.purpose == Purpose::Read {
            Flow::Eager
        } else {
            Flow::Paced
        };
        let part = BlobPart {
            on_miss,
            ..BlobPart::of_holder(self.digest, self.received_bytes..self.size_bytes, flow)
        };
        let mut bytes = self
            .replication
            .fetch_from(node, part, self.size_bytes)
            .await?;
        self.sources.push(node);
        self.connected = true;
        self.state.send_modify(|state| state.connected = true);
        self.keep_pace(node, START_BYTES).await;
        let is_source_paced = matches!(
            on_miss,
            OnMiss::Fill {
                is_background: true,
                ..
            }
        );
        while self.received_bytes < self.size_bytes && (!is_source_paced || self.is_background()) {
            let piece = tokio::select! {
                piece = self.next_piece(node, on_miss, &mut bytes) => piece?,
                () = until(|| !self.is_background()), if is_source_paced => break,
            };
            self.keep_pace(node, piece.len() as u64).await;
            self.received_bytes += piece.len() as u64;
            blob_hit("fetch_before_write").map_err(Interruption::Local)?;
            staged.append(piece).await.map_err(Interruption::Local)?;
            self.release(
                self.received_bytes
                    .min(self.size_bytes.saturating_sub(HELD_BACK_BYTES)),
            );
        }
        Ok(())
    }

    async fn next_piece(
        &self,
        node: NodeId,
        on_miss: OnMiss,
        bytes: &mut ByteStream,
    ) -> Result<Bytes, PeerError> {
        // Allow more time if the source node is itself still fetching the blob, since that node may switch sources or
        // be rate limited. If the source node hangs, pings detect the hang before this timeout does.
        let stalls = match on_miss {
            OnMiss::Report | OnMiss::Refuse => 1,
            OnMiss::Fill {
                is_background: false,
                ..
            } => 2,
            OnMiss::Fill { .. } => 30,
        };
        let is_dead = || !self.replication.peers.reachable().contains(&node);
        let period = self.replication.options.fetch_stall_timeout * stalls;
        let next = tokio::select! {
            next = self.replication.while_link_moves(node, period, bytes.next()) => next.ok(),
            () = until(is_dead), if on_miss != OnMiss::Report => None,
        };
        let reason = match next.ok_or(PeerError::Timeout(node))?.transpose()? {
            Some(piece) if piece.len() as u64 <= self.size_bytes - self.received_bytes => {
                return Ok(piece);
            }
            Some(_) => "the source sent more bytes than the blob's size",
            None => "the blob stream ended early",
        };
        Err(PeerError::Refused {
            node,
            reason: reason.into(),
        })
    }

    pub(super) fn is_background(&self) -> bool {
        self.purpose != Purpose::Read
            && std::sync::Arc::strong_count(&self.state.borrow().clients) == 1
    }

    async fn keep_pace(&self, source: NodeId, bytes: u64) {
        if !self.is_background() {
            return;
        }
        let is_rebalancing = self.purpose == Purpose::Rebalance;
        let turn = self.replication.keep_pace(source, bytes, is_rebalancing);
        tokio::select! {
            () = turn => {}
            () = until(|| !self.is_background()) => {}
        }
    }
}

/// The reason why a transfer stopped: a failure of the source node, or of this node.
enum Interruption {
    Peer(PeerError),
    Local(BlobError),
}

impl From<PeerError> for Interruption {
    fn from(error: PeerError) -> Self {
        Interruption::Peer(error)
    }
}
