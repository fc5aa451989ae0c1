//! Which nodes should hold a blob: rendezvous hashing, weighted by what the nodes can hold. Pure.

use metadata::ids::NodeId;
use metadata::placement::Topology;
use sha2::{Digest as _, Sha256};

/// All of `nodes`, the most suitable first. [`Topology::choose`] takes from this order what the rules ask for.
///
/// Every node computes the same order from the same key and nodes, and a node that joins or leaves moves only
/// the blobs it wins or loses. The hash is part of no format: nodes that disagree merely choose other holders.
pub fn order(key: &[u8], topology: &Topology, nodes: &[NodeId]) -> Vec<NodeId> {
    let weight = weights(topology, nodes);
    let distance = |node: &NodeId| -score(key, *node).ln() / weight(node);
    let mut scored: Vec<(f64, NodeId)> = nodes.iter().map(|node| (distance(node), *node)).collect();
    scored.sort_unstable_by(|left, right| left.0.total_cmp(&right.0).then(right.1.cmp(&left.1)));
    scored.dedup_by_key(|(_, node)| *node);
    scored.into_iter().map(|(_, node)| node).collect()
}

/// Returns a function that gives the weight of each of `nodes`, which is its capacity. If the capacity of any of them is
/// unknown, all have the same weight.
pub fn weights<'a>(topology: &'a Topology, nodes: &[NodeId]) -> impl Fn(&NodeId) -> f64 + use<'a> {
    let capacity = |node: &NodeId| {
        let known = topology.nodes.get(node);
        known.map_or(0, |known| known.profile.capacity_bytes)
    };
    let is_weighted = nodes.iter().all(|node| capacity(node) > 0);
    move |node| {
        if is_weighted {
            capacity(node) as f64
        } else {
            1.0
        }
    }
}

/// Between 0 and 1, both excluded, the same for all who ask.
fn score(key: &[u8], node: NodeId) -> f64 {
    let hash = Sha256::new()
        .chain_update(node.0.to_be_bytes())
        .chain_update(key)
        .finalize();
    let mut leading = [0; 8];
    leading.copy_from_slice(&hash[..8]);
    // As many bits as the number can tell apart.
    let leading = (u64::from_be_bytes(leading) >> 12) as f64;
    (leading + 0.5) / (1_u64 << 52) as f64
}

#[cfg(test)]
mod tests {
    use super::*;
    use metadata::placement::Standing;
    use std::collections::BTreeMap;

    fn nodes(ids: impl IntoIterator<Item = u64>) -> Vec<NodeId> {
        ids.into_iter().map(NodeId).collect()
    }

    fn alike(key: &[u8], nodes: &[NodeId]) -> Vec<NodeId> {
        order(key, &Topology::default(), nodes)
    }

    #[test]
    fn the_order_of_members_does_not_matter_and_nobody_is_named_twice() {
        let forwards = alike(b"layer", &nodes([1, 2, 3, 4, 5]));
        let backwards = alike(b"layer", &nodes([5, 4, 3, 2, 1, 1, 5]));
        assert_eq!(forwards, backwards);
        assert_eq!(forwards.len(), 5);
    }

    #[test]
    fn a_leaving_member_moves_only_its_own_blobs() {
        let (all, fewer) = (nodes(1..=5), nodes(1..=4));
        for key in 0u32..500 {
            let key = key.to_be_bytes();
            let mut before = alike(&key, &all);
            before.retain(|node| node.0 != 5);
            assert_eq!(before, alike(&key, &fewer));
        }
    }

    /// How many of 15,000 copies each of five nodes gets.
    fn held(topology: &Topology) -> Vec<u32> {
        let members = nodes(1..=5);
        let mut held = BTreeMap::new();
        for key in 0u32..15_000 {
            let first = order(&key.to_be_bytes(), topology, &members)[0];
            *held.entry(first).or_insert(0) += 1;
        }
        held.into_values().collect()
    }

    #[test]
    fn blobs_are_spread_evenly() {
        for count in held(&Topology::default()) {
            assert!((2_800..3_200).contains(&count), "{count} of 15,000");
        }
    }

    #[test]
    fn a_node_of_twice_the_size_gets_twice_as_much() {
        let mut topology = Topology::default();
        for node in 1..=5 {
            let mut standing = Standing::default();
            standing.profile.capacity_bytes = if node == 1 { 2 << 40 } else { 1 << 40 };
            topology.nodes.insert(NodeId(node), standing);
        }
        let (first, others) = (held(&topology)[0], &held(&topology)[1..]);
        assert!((4_700..5_300).contains(&first), "{first} of 15,000");
        assert!(others.iter().all(|count| (2_300..2_700).contains(count)));
        // One of an earlier version does not say.
        if let Some(standing) = topology.nodes.get_mut(&NodeId(2)) {
            standing.profile.capacity_bytes = 0;
        }
        assert_eq!(held(&topology), held(&Topology::default()));
    }
}
