//! Sends a blob to only one node in each remote region. That node forwards the blob to the other nodes of its region.

use std::pin::pin;
use std::time::Duration;

use metadata::ids::NodeId;
use metadata::placement::Topology;
use storage::blob::ReadMark;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use super::copy::Copy;
use crate::error::PeerError;

/// How long a relay may make no progress before the blob is sent directly. This is enough to drain a flow control
/// window on a slow link, and leaves most of the default `copies_timeout` for the direct transfer.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Returns the nodes to which `me` sends the blob directly. Each of these nodes is paired with the nodes to which it
/// should forward the blob.
pub(super) fn routes(
    topology: &Topology,
    me: NodeId,
    nodes: Vec<NodeId>,
) -> Vec<(NodeId, Vec<NodeId>)> {
    let region = |node| topology.nodes.get(&node).map(|known| &known.profile.region);
    let mut routes: Vec<(NodeId, Vec<NodeId>)> = Vec::new();
    for node in nodes {
        match routes
            .iter_mut()
            .find(|(first, _)| region(*first) == region(node) && region(node) != region(me))
        {
            Some((_, others)) => others.push(node),
            None => routes.push((node, Vec::new())),
        }
    }
    routes
}

impl Copy {
    /// Waits for the relay node `first` to forward the blob to the target node. If the relay fails or stalls, sends the
    /// blob to the target directly. `mark` shows how much of the blob has been sent to the relay.
    pub(super) async fn run_through(
        self,
        first: NodeId,
        mark: ReadMark,
        relayed: oneshot::Receiver<()>,
    ) -> Result<(), PeerError> {
        let mut relayed = pin!(futures::FutureExt::fuse(relayed));
        let (mut offset_bytes, mut moved) = (0, Instant::now());
        while moved.elapsed() < STALL_TIMEOUT && self.peers.reachable().contains(&first) {
            tokio::select! {
                outcome = &mut relayed => if outcome.is_ok() { return Ok(()) } else { break },
                () = sleep(POLL_INTERVAL) => {}
            }
            // Do not count a pause as a stall while the upload is unfinished, because the client may be the cause.
            if self.end.borrow().is_none() || mark.offset_bytes() > offset_bytes {
                (offset_bytes, moved) = (mark.offset_bytes(), Instant::now());
            }
        }
        tokio::select! {
            Ok(()) = relayed => Ok(()),
            outcome = self.run() => outcome,
        }
    }
}

#[cfg(test)]
mod tests {
    use metadata::placement::Standing;

    use super::*;

    #[test]
    fn only_other_regions_relay() {
        let mut topology = Topology::default();
        for (node, region) in (1..).zip(["eu", "eu", "us", "eu", "asia", "us"]) {
            let mut standing = Standing::default();
            standing.profile.region = region.to_owned();
            topology.nodes.insert(NodeId(node), standing);
        }
        let expected = [(2, vec![]), (3, vec![NodeId(6)]), (4, vec![]), (5, vec![])]
            .map(|(first, others)| (NodeId(first), others));
        assert_eq!(
            routes(&topology, NodeId(1), (2..=6).map(NodeId).collect()),
            expected
        );
    }
}
