//! Collects what this node knows of the votes and the copies in its cluster. A recorded copy counts only if its node
//! responds and can vouch for its disk.

use std::collections::BTreeMap;

use consensus::RaftNode;
use metadata::ids::NodeId;
use metadata::log::{self, MetadataLog as _};
use metadata::placement::Topology;
use metadata::query::{self, BlobGroup};
use metadata::view::ViewError;
use replication::obstacles::Cause;
use replication::{NodeReport, Replication};

/// The number of copies that a blob needs so that one more node can safely stop.
const SAFE_COPIES: usize = 2;

/// One node's view of the cluster at one moment.
#[derive(Clone, Debug, Default)]
pub(crate) struct Survey {
    /// There are two sets during joint consensus.
    pub(super) voter_sets: Vec<Vec<NodeId>>,
    /// The topology, with `copies` raised to the target for the current members, and with replaced nodes marked as
    /// draining.
    pub(super) topology: Topology,
    /// The groups of blobs that are on disks and not in the bucket. Their holders exclude replaced nodes.
    pub(super) groups: Vec<BlobGroup>,
    /// The number of blobs whose only recorded copies are on replaced nodes.
    pub(super) orphaned_blobs: u64,
    /// The reports of this node and of the voters and spares that respond to it.
    pub(super) reports: BTreeMap<NodeId, NodeReport>,
}

impl Survey {
    pub(crate) fn take(raft: &RaftNode, replication: &Replication) -> Result<Survey, ViewError> {
        let (status, reports) = (raft.status(), replication.reports());
        let (mut topology, nodes, groups) = log::read(raft, |view| {
            let groups = query::blob_groups(view)?;
            Ok((Topology::load(view)?, query::nodes(view)?, groups))
        })?;
        // After the cluster has grown, the leader stores the higher number only a moment later.
        topology.copies = topology.copies.max(raft.wanted_copies()?.0);
        // A recovery leaves the lost nodes registered, although they are no longer members.
        let is_member = |node| status.members.iter().any(|member| member.node == node);
        let replaced = nodes.iter().filter(|old| {
            let mut later = nodes.iter().filter(|new| new.node > old.node);
            let has_successor = later.any(|new| new.grpc_address == old.grpc_address);
            (has_successor || !is_member(old.node))
                && old.node != raft.node_id()
                && !reports.contains_key(&old.node)
        });
        let replaced = Vec::from_iter(replaced.map(|old| old.node));
        let survey = Survey {
            voter_sets: status.voter_sets,
            topology,
            groups,
            orphaned_blobs: 0,
            reports,
        };
        Ok(survey.without(&replaced))
    }

    /// Forgets the copies on the `replaced` nodes, and the blobs that no copy on a disk protects.
    fn without(mut self, replaced: &[NodeId]) -> Survey {
        self.topology = replaced
            .iter()
            .copied()
            .fold(self.topology, Topology::leaving);
        self.groups.retain_mut(|group| {
            // A blob without holders is lost or still being restored.
            if group.holders.is_empty() || group.holders.contains(&NodeId::BUCKET) {
                return false;
            }
            group.holders.retain(|node| !replaced.contains(node));
            if group.holders.is_empty() {
                self.orphaned_blobs += group.held.blobs;
            }
            !group.holders.is_empty()
        });
        self
    }

    /// Returns true if the node responds, and reports none of these causes.
    pub(super) fn is_free_of(&self, node: NodeId, causes: &[Cause]) -> bool {
        let report = self.reports.get(&node);
        report.is_some_and(|report| !report.causes.iter().any(|cause| causes.contains(cause)))
    }

    /// Returns true if the copies that the metadata records on this node can be relied on.
    pub(super) fn copies_count(&self, node: NodeId) -> bool {
        self.is_free_of(node, &[Cause::Comparing, Cause::BlobDiskStalled])
    }

    /// Returns true if the group's blobs have a second recorded copy, or will get one from repair.
    pub(super) fn can_have_second_copy(&self, group: &BlobGroup) -> bool {
        group.holders.len() > 1 || self.attainable_copies(group) > 1
    }

    /// Returns the number of copies that the group's blobs will have once repair has finished.
    fn attainable_copies(&self, group: &BlobGroup) -> usize {
        let missing = self.topology.missing(&group.rules, &group.holders);
        self.topology.lasting(&group.rules, &group.holders).len() + missing as usize
    }

    /// Counts the blobs of the groups that `is_selected` accepts. A blob whose last copy is corrupt is left out,
    /// because it is lost already and repair cannot copy it.
    pub(super) fn count_blobs(&self, is_selected: impl Fn(&BlobGroup) -> bool) -> u64 {
        let mut by_only_holder = BTreeMap::<Option<NodeId>, u64>::new();
        for group in self.groups.iter().filter(|group| is_selected(group)) {
            let only_holder = group.holders.first().filter(|_| group.holders.len() == 1);
            *by_only_holder.entry(only_holder.copied()).or_default() += group.held.blobs;
        }
        let intact = by_only_holder.into_iter().map(|(node, blobs)| {
            let report = node.and_then(|node| self.reports.get(&node));
            blobs.saturating_sub(report.map_or(0, |report| report.corrupt_last_copies))
        });
        intact.sum()
    }

    /// Counts the blobs that have fewer than two copies that count, and that should have more.
    pub(crate) fn exposed_blobs(&self) -> u64 {
        self.count_blobs(|group| {
            let holders = group.holders.iter();
            let copies = holders.filter(|node| self.copies_count(**node)).count();
            copies < self.attainable_copies(group).min(SAFE_COPIES)
        })
    }
}

#[cfg(test)]
pub(super) mod tests {
    use metadata::placement::Standing;
    use metadata::record::BlobGroupRecord;
    use oci::RepositoryName;

    use super::*;

    pub(in crate::health) fn ids(nodes: &[u64]) -> Vec<NodeId> {
        nodes.iter().copied().map(NodeId).collect()
    }

    /// Returns four healthy holders that all reach each other, with three voters and seven blobs on `holders`.
    pub(in crate::health) fn survey(copies: u32, holders: &[u64]) -> Survey {
        let (mut topology, nodes) = (Topology::default(), ids(&[1, 2, 3, 4]));
        (topology.copies, topology.write_copies) = (copies, 1);
        topology
            .nodes
            .extend(nodes.iter().map(|node| (*node, Standing::default())));
        let group = BlobGroup {
            rules: vec![topology.rule_of(&RepositoryName::parse("app").unwrap())],
            holders: ids(holders),
            held: BlobGroupRecord { blobs: 7, bytes: 7 },
        };
        let report = NodeReport {
            hears: nodes.iter().copied().collect(),
            ..NodeReport::default()
        };
        let survey = Survey {
            voter_sets: vec![ids(&[1, 2, 3])],
            topology,
            groups: vec![group],
            orphaned_blobs: 0,
            reports: nodes.iter().map(|node| (*node, report.clone())).collect(),
        };
        survey.without(&[])
    }

    impl Survey {
        pub(in crate::health) fn reporting(mut self, node: u64, cause: Cause) -> Survey {
            self.report(node).causes.push(cause);
            self
        }

        pub(in crate::health) fn silent(mut self, node: u64) -> Survey {
            self.reports.remove(&NodeId(node));
            self
        }

        pub(in crate::health) fn replaced(self, node: u64) -> Survey {
            self.silent(node).without(&[NodeId(node)])
        }

        pub(in crate::health) fn report(&mut self, node: u64) -> &mut NodeReport {
            self.reports.get_mut(&NodeId(node)).unwrap()
        }
    }

    #[test]
    fn a_blob_is_exposed_until_it_has_two_copies_that_count() {
        let two = || survey(2, &[1, 2]);
        let mut corrupt = survey(2, &[1]);
        corrupt.report(1).corrupt_last_copies = 2;
        for (why, survey, expected) in [
            ("two copies", survey(3, &[1, 2]), 0),
            ("repair is under way", survey(2, &[1]), 7),
            ("one copy by choice", survey(1, &[1]), 0),
            ("a holder is silent", two().silent(2), 7),
            ("a holder was replaced", two().replaced(2), 7),
            (
                "a disk hangs",
                two().reporting(2, Cause::BlobDiskStalled),
                7,
            ),
            (
                "a disk may be empty",
                two().reporting(2, Cause::Comparing),
                7,
            ),
            ("a holder refills", two().reporting(2, Cause::Refilling), 0),
            ("lost with its node", survey(2, &[3]).replaced(3), 0),
            ("lost or being restored", survey(2, &[]), 0),
            ("in the bucket", survey(2, &[NodeId::BUCKET.0]), 0),
            ("two last copies are corrupt", corrupt, 5),
        ] {
            assert_eq!(survey.exposed_blobs(), expected, "{why}");
        }
    }
}
