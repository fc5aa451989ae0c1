//! One node's view of which voters and spare nodes can reach each other. It is not replicated state, and `apply` never
//! sees it.

use std::collections::{BTreeMap, BTreeSet};

use crate::ids::NodeId;

/// One node's report of the peers that it can reach. A peer that has only just become reachable or unreachable is in
/// neither set.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Contacts {
    /// Peers that respond steadily.
    pub reached: BTreeSet<NodeId>,
    /// Peers that have been silent for a while.
    pub unreached: BTreeSet<NodeId>,
}

/// The reports of this node and of the peers that it reaches.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Connectivity(pub BTreeMap<NodeId, Contacts>);

impl Connectivity {
    /// Returns true if the node has sent a report, or if another node reports that it can reach it.
    pub fn is_alive(&self, node: NodeId) -> bool {
        self.0.contains_key(&node) || self.0.values().any(|report| report.reached.contains(&node))
    }

    /// Returns a copy in which a connection counts as working only if neither of its two nodes reports the other as
    /// unreachable.
    #[must_use]
    pub fn both_ways(&self) -> Connectivity {
        let mut both = self.clone();
        for (node, report) in &self.0 {
            for peer in &report.unreached {
                if let Some(theirs) = both.0.get_mut(peer)
                    && theirs.reached.remove(node)
                {
                    theirs.unreached.insert(*node);
                }
            }
        }
        both
    }

    /// Returns the pairs of running nodes in which one node cannot reach the other. Each pair has the lower ID first.
    pub fn cut_pairs(&self) -> BTreeSet<(NodeId, NodeId)> {
        let mut pairs = BTreeSet::new();
        for (&node, report) in &self.0 {
            // Count a peer only if some node reaches it steadily. A peer that has just restarted is already sending
            // reports, but the other nodes do not list it as reached yet.
            let is_reached =
                |peer: &&NodeId| self.0.values().any(|other| other.reached.contains(peer));
            let peers = report.unreached.iter().filter(is_reached);
            pairs.extend(peers.map(|&peer| (node.min(peer), node.max(peer))));
        }
        pairs
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn heard(reports: &[(u64, &[u64], &[u64])]) -> Connectivity {
        let ids = |ids: &[u64]| ids.iter().copied().map(NodeId).collect();
        let report = |&(node, reached, unreached)| {
            (
                NodeId(node),
                Contacts {
                    reached: ids(reached),
                    unreached: ids(unreached),
                },
            )
        };
        Connectivity(reports.iter().map(report).collect())
    }

    #[test]
    fn a_link_that_is_cut_one_way_is_cut_for_both_ends() {
        let one_way = heard(&[(1, &[2, 3], &[]), (2, &[3], &[1]), (3, &[1, 2], &[])]);
        let cut = heard(&[(1, &[3], &[2]), (2, &[3], &[1]), (3, &[1, 2], &[])]);
        assert_eq!([one_way.both_ways(), cut.both_ways()], [cut.clone(), cut]);
    }

    #[test]
    fn a_cut_link_is_seen_from_every_corner_and_a_death_is_none() {
        let cut = BTreeSet::from([(NodeId(2), NodeId(3))]);
        let hub = heard(&[(1, &[2, 3], &[]), (2, &[1], &[3]), (3, &[1], &[2])]);
        let spoke = heard(&[(1, &[2, 3], &[]), (2, &[1], &[3])]);
        assert_eq!([hub.cut_pairs(), spoke.cut_pairs()], [cut.clone(), cut]);
        assert!(spoke.is_alive(NodeId(3)));
        let death = heard(&[(1, &[2], &[3]), (2, &[1], &[3])]);
        assert!(death.cut_pairs().is_empty() && !death.is_alive(NodeId(3)));
    }
}
