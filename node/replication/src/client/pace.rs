//! Decides which peers a node pings, and how often. See decision 68.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use metadata::edges::is_remote_edge;
use metadata::ids::NodeId;
use metadata::profile::{BlobDuty, NodeProfile};
use tokio::time::Instant;

/// Connections for blobs stay open for this long after their last use.
const IN_USE_FOR: Duration = Duration::from_secs(120);
const WATCHED_FOR: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Pace {
    /// Ping the peer every second, and keep the connections for blob transfers open.
    Full,
    /// Ping the peer every second, but close the connections for blob transfers.
    Watch,
    /// Ping the peer every few seconds, asking only for a short response.
    Idle,
    /// Do not ping the peer, and close all connections to it.
    Off,
}

/// Tracks the peers that this node has recently sent requests to, or has been asked to monitor.
#[derive(Default)]
pub(super) struct Demand {
    used_at: BTreeMap<NodeId, Instant>,
    watched_at: BTreeMap<NodeId, Instant>,
    /// The peers that were not pinged at all ([`Pace::Off`]) in the last round.
    pub(super) off: BTreeSet<NodeId>,
}

impl Demand {
    pub(super) fn note_use(&mut self, node: NodeId) {
        self.used_at.insert(node, Instant::now());
    }

    pub(super) fn watch(&mut self, node: NodeId) {
        self.watched_at.insert(node, Instant::now());
    }

    /// Returns how often the node `me` should ping each of `nodes`. `me` may be missing from `nodes` if it has not
    /// registered yet.
    pub(super) fn paces(
        &mut self,
        me: NodeId,
        nodes: &BTreeMap<NodeId, NodeProfile>,
        voters: &[NodeId],
    ) -> BTreeMap<NodeId, Pace> {
        self.used_at.retain(|_, at| at.elapsed() < IN_USE_FOR);
        self.watched_at.retain(|_, at| at.elapsed() < WATCHED_FOR);
        let own = nodes.get(&me).cloned().unwrap_or_default();
        let is_far = |peer: &NodeProfile| is_remote_edge(peer, &own);
        // While an edge fetches from one remote node, it pings the other storage nodes too, so that it can choose the
        // best source.
        let is_busy = self
            .used_at
            .keys()
            .any(|node| nodes.get(node).is_some_and(is_far));
        let pace = |node: &NodeId, peer: &NodeProfile| {
            let is_core = peer.blobs != BlobDuty::Cache;
            if self.used_at.contains_key(node) || !(is_far(peer) || is_remote_edge(&own, peer)) {
                Pace::Full
            } else if self.watched_at.contains_key(node) || (is_core && is_busy) {
                Pace::Watch
            } else if voters.contains(node) {
                Pace::Idle
            } else {
                Pace::Off
            }
        };
        let peers = nodes.iter().filter(|(node, _)| **node != me);
        peers
            .map(|(node, peer)| (*node, pace(node, peer)))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::Pace::{Full, Idle, Off, Watch};
    use super::*;

    /// Voters 1 and 2 and the spare 3 are in `hq`. Edges 4 and 5 share a region, and 6 has none.
    fn paces(demand: &mut Demand, me: u64) -> Vec<Pace> {
        let (hold, cache) = (BlobDuty::Hold, BlobDuty::Cache);
        let places = [
            ("hq", hold),
            ("hq", hold),
            ("hq", hold),
            ("shop", cache),
            ("shop", cache),
            ("", cache),
        ];
        let profiles = places.map(|(region, blobs)| NodeProfile {
            region: region.to_owned(),
            blobs,
            ..NodeProfile::default()
        });
        let nodes = (1..).map(NodeId).zip(profiles).collect();
        let paces = demand.paces(NodeId(me), &nodes, &[NodeId(1), NodeId(2)]);
        paces.into_values().collect()
    }

    #[tokio::test(start_paused = true)]
    async fn an_edge_keeps_to_the_voters_and_its_region_until_it_needs_a_holder() {
        let (mut demand, idle) = (Demand::default(), [Idle, Idle, Off, Full, Off]);
        assert_eq!(paces(&mut demand, 4), idle);
        demand.note_use(NodeId(5));
        assert_eq!(paces(&mut demand, 4), idle);
        demand.note_use(NodeId(2));
        assert_eq!(paces(&mut demand, 4), [Watch, Full, Watch, Full, Off]);
        tokio::time::advance(IN_USE_FOR).await;
        assert_eq!(paces(&mut demand, 4), idle);
    }

    #[tokio::test(start_paused = true)]
    async fn a_voter_pings_a_remote_edge_only_while_it_is_watched() {
        let mut demand = Demand::default();
        demand.watch(NodeId(5));
        assert_eq!(paces(&mut demand, 1), [Full, Full, Off, Watch, Off]);
        tokio::time::advance(WATCHED_FOR).await;
        assert_eq!(paces(&mut demand, 1), [Full, Full, Off, Off, Off]);
    }
}
