//! Checks that the nodes have enough free space for the blobs that `backup fill` will restore, including their
//! replicas.

use std::collections::BTreeMap;

use input::counted;
use proto::admin::PlannedBlob;

use crate::client::CommandError;
use crate::output;

/// The disk space that `backup fill` needs.
#[derive(Default)]
pub(super) struct Needs {
    /// The total size of the blobs, each counted once.
    pub(super) bytes: u64,
    /// The size of the blobs and their replicas, grouped by the set of nodes that may store them. Placement rules can
    /// confine a blob to a few nodes, and free space on other nodes is of no use for that blob.
    by_nodes: BTreeMap<Vec<u64>, Share>,
}

#[derive(Default)]
struct Share {
    bytes: u64,
    bytes_of_copies: u64,
}

impl Needs {
    pub(super) fn add(&mut self, blob: &PlannedBlob) {
        self.bytes += blob.size_bytes;
        let mut nodes = blob.nodes.clone();
        nodes.sort_unstable();
        let copies = u64::from(blob.copies).min(nodes.len() as u64);
        let share = self.by_nodes.entry(nodes).or_default();
        share.bytes += blob.size_bytes;
        share.bytes_of_copies += blob.size_bytes * copies;
    }

    pub(super) fn may_use(&self, node: u64) -> bool {
        self.by_nodes.keys().any(|nodes| nodes.contains(&node))
    }

    /// Returns how many bytes of free space `nodes` lack for the blobs that no other node may store. A node can hold
    /// only one copy of each blob, so a large disk does not compensate for a small disk.
    fn lacking_bytes(&self, nodes: &[u64], rooms: &BTreeMap<u64, u64>) -> u64 {
        let is_confined = |allowed: &[u64]| allowed.iter().all(|node| nodes.contains(node));
        let shares = || {
            self.by_nodes
                .iter()
                .filter(|(allowed, _)| is_confined(allowed))
        };
        let usable_bytes = |node: &u64| {
            let own = shares().filter(|(allowed, _)| allowed.contains(node));
            let most_bytes: u64 = own.map(|(_, share)| share.bytes).sum();
            most_bytes.min(rooms.get(node).copied().unwrap_or(0))
        };
        let needed_bytes: u64 = shares().map(|(_, share)| share.bytes_of_copies).sum();
        needed_bytes.saturating_sub(nodes.iter().map(usable_bytes).sum())
    }

    /// Fails unless all copies of the blobs fit on the nodes. `rooms` maps each reachable node to its free space in
    /// bytes.
    pub(super) fn require(&self, rooms: &BTreeMap<u64, u64>) -> Result<(), CommandError> {
        let sets = self.by_nodes.keys();
        let shortages = sets.map(|nodes| (self.lacking_bytes(nodes, rooms), nodes.len(), nodes));
        let Some((lacking_bytes @ 1.., count, nodes)) = shortages.max() else {
            return Ok(());
        };
        let room_of = |node: &u64| (rooms.get(node).copied().unwrap_or(0), *node);
        let (least_bytes, fullest) = nodes.iter().map(room_of).min().unwrap_or_default();
        Err(CommandError::Refused(format!(
            "nothing was copied, because the blobs ({}) and their replicas do not fit on the {} \
             that may store them: {} more free space is needed, and node {fullest} has the least \
             ({}). Join all nodes first, or choose repositories with --repos",
            output::size(self.bytes),
            counted(count, "reachable node"),
            output::size(lacking_bytes),
            output::size(least_bytes)
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_copy_needs_room_on_a_node_of_its_own_that_may_store_it() {
        let blob = |size_bytes, nodes: &[u64], copies| PlannedBlob {
            size_bytes,
            nodes: nodes.to_vec(),
            copies,
            ..PlannedBlob::default()
        };
        let everywhere = blob(140, &[6, 5, 4, 3, 2, 1], 3);
        let confined = blob(60, &[2, 1], 2);
        for (what, blobs, rooms, fits) in [
            ("six disks", vec![everywhere.clone()], vec![100; 6], true),
            ("three disks", vec![everywhere.clone()], vec![100; 3], false),
            (
                "two huge disks",
                vec![everywhere.clone()],
                vec![9000, 9000, 50],
                false,
            ),
            ("a region", vec![confined.clone()], vec![60, 60], true),
            (
                "a small region",
                vec![confined.clone()],
                vec![60, 50, 9000],
                false,
            ),
            (
                "both",
                vec![everywhere.clone(), confined.clone()],
                vec![100; 6],
                true,
            ),
            (
                "both on less",
                vec![everywhere, confined],
                vec![80; 6],
                false,
            ),
        ] {
            let mut needs = Needs::default();
            blobs.iter().for_each(|blob| needs.add(blob));
            let rooms = (1..).zip(rooms).collect();
            assert_eq!(needs.require(&rooms).is_ok(), fits, "{what}");
        }
    }

    #[test]
    fn a_refusal_names_the_fullest_node_that_may_store_the_blobs() {
        let mut needs = Needs::default();
        needs.add(&PlannedBlob {
            size_bytes: 60,
            nodes: vec![1, 2],
            copies: 2,
            ..PlannedBlob::default()
        });
        let refusal = needs.require(&[(1, 60), (2, 50), (3, 0)].into());
        let text = refusal.unwrap_err().to_string();
        assert!(text.contains("node 2 has the least"), "{text}");
    }
}
