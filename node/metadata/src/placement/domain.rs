//! Failure domains: nodes that are lost together.

use std::collections::BTreeSet;

use super::{Goal, Standing, Topology};
use crate::ids::{NodeId, RuleId};
use crate::profile::{BlobDuty, NodeProfile};

/// The minimum number of regions with which a quorum can survive the loss of any one region.
pub const REGIONS_FOR_QUORUM: usize = 3;

/// A failure domain: a group of nodes that can fail together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Domain<'a> {
    /// One node.
    Node(NodeId),
    /// A zone, identified by its region name and its zone name.
    Zone(&'a str, &'a str),
    /// A region.
    Region(&'a str),
}

impl<'a> Domain<'a> {
    /// Returns the node's region, or `None` if it has no region label.
    pub fn region_of(profile: &'a NodeProfile) -> Option<Domain<'a>> {
        (!profile.region.is_empty()).then_some(Domain::Region(&profile.region))
    }

    /// Returns the node's zone. A node without a zone label forms its own failure domain.
    pub(super) fn zone_of(node: NodeId, profile: &'a NodeProfile) -> Domain<'a> {
        if profile.zone.is_empty() {
            Domain::Node(node)
        } else {
            Domain::Zone(&profile.region, &profile.zone)
        }
    }

    pub(crate) fn contains(self, node: NodeId, profile: &NodeProfile) -> bool {
        self == Domain::Node(node)
            || self == Domain::zone_of(node, profile)
            || Some(self) == Domain::region_of(profile)
    }
}

/// Returns the number of distinct regions that these nodes are in.
pub(super) fn regions<'a>(nodes: impl IntoIterator<Item = &'a Standing>) -> usize {
    let regions = nodes
        .into_iter()
        .filter_map(|node| Domain::region_of(&node.profile));
    BTreeSet::from_iter(regions).len()
}

impl Topology {
    /// Returns the nodes among `nodes` that are outside the failure domain `lost`. The bucket is outside every domain.
    pub fn remaining(&self, nodes: &[NodeId], lost: Domain<'_>) -> Vec<NodeId> {
        let is_lost = |id: &NodeId| {
            self.nodes
                .get(id)
                .is_some_and(|node| lost.contains(*id, &node.profile))
        };
        nodes
            .iter()
            .copied()
            .filter(|node| !is_lost(node))
            .collect()
    }

    /// Returns true if all copies of a blob with these holders are in `domain`. Copies on down nodes are ignored, and
    /// copies in lost regions count only if the blob has no others. Returns false if no copy counts.
    pub(crate) fn is_only_in(&self, holders: &[NodeId], domain: Domain<'_>) -> bool {
        let mut copies = [self.present(holders), self.live(holders)].into_iter();
        copies
            .find(|copies| !copies.is_empty())
            .is_some_and(|copies| self.remaining(&copies, domain).is_empty())
    }

    /// Returns true if one of these copies is in a lost region but still counts as durable. Such a copy must not be the
    /// reason to drop another one.
    pub(super) fn relies_on_lost(&self, rules: &[RuleId], holders: &[NodeId]) -> bool {
        holders
            .iter()
            .any(|node| self.is_lost(*node) && self.is_lasting(rules, *node))
    }

    /// Returns the regions of all nodes except edges, whether the nodes are up or down.
    pub fn regions(&self) -> BTreeSet<&str> {
        let members = self
            .nodes
            .values()
            .filter(|node| node.profile.blobs != BlobDuty::Cache);
        let regions = members.map(|node| node.profile.region.as_str());
        regions.filter(|region| !region.is_empty()).collect()
    }

    /// Returns true if the goal is to survive the loss of a region, and there are enough regions to keep a quorum after
    /// such a loss.
    pub fn spans_regions(&self) -> bool {
        self.goal == Some(Goal::Region) && self.regions().len() >= REGIONS_FOR_QUORUM
    }

    /// Whether the node is in a lost region.
    pub fn is_lost(&self, node: NodeId) -> bool {
        self.nodes
            .get(&node)
            .is_some_and(|node| node.is_in(&self.lost_regions))
    }
}
