//! Forwards an incoming blob to other nodes in this region while it is still being received.

use metadata::ids::NodeId;
use oci::Algorithm;
use storage::blob::StagedBlob;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::Shared;
use crate::peers::PushEnd;

/// The transfers that forward one blob to other nodes. Dropping this cancels them. The original sender then sends the
/// blob directly to each node whose copy was not confirmed.
pub(super) struct Relay {
    end: watch::Sender<Option<PushEnd>>,
    copies: JoinSet<Option<NodeId>>,
}

impl Relay {
    pub(super) fn start(
        shared: &Shared,
        nodes: &[NodeId],
        staged: &StagedBlob,
        algorithm: Algorithm,
    ) -> Relay {
        let mut relay = Relay {
            end: watch::Sender::new(None),
            copies: JoinSet::new(),
        };
        for &node in nodes {
            let (replication, reader, end) =
                (shared.replication(), staged.reader(), relay.end.subscribe());
            relay.copies.spawn(async move {
                let pushed = replication?.peers.push(node, reader, algorithm, end).await;
                pushed
                    .inspect_err(
                        |error| tracing::info!(peer = %node, %error, "failed to relay a blob"),
                    )
                    .ok()
                    .map(|()| node)
            });
        }
        relay
    }

    pub(super) fn finish(&self, end: PushEnd) {
        self.end.send_replace(Some(end));
    }

    /// Waits until the next node has stored its copy durably and pinned it against deletion, and returns that node.
    /// Returns `None` when all transfers have ended.
    pub(super) async fn next(&mut self) -> Option<NodeId> {
        loop {
            if let Ok(Some(node)) = self.copies.join_next().await? {
                return Some(node);
            }
        }
    }
}
