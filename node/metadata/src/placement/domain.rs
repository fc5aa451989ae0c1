//! Failure domains: nodes that are lost together.

use std::collections::BTreeSet;

use super::{Goal, Standing, Topology};
use crate::ids::{NodeId, RuleId};
use crate::profile::{BlobDuty, NodeProfile};

/// A majority outside every region takes this many.
pub const REGIONS_FOR_QUORUM: usize = 3;

/// Nodes that are lost together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Domain<'a> {
    /// One node.
    Node(NodeId),
    /// A zone, after the name of its region.
    Zone(&'a str, &'a str),
    /// A region.
    Region(&'a str),
}

impl<'a> Domain<'a> {
    /// A node without a label is in no region.
    pub fn region_of(profile: &'a NodeProfile) -> Option<Domain<'a>> {
        (!profile.region.is_empty()).then_some(Domain::Region(&profile.region))
    }

    /// A node without a zone is one of its own.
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

/// How many regions these nodes are in.
pub(super) fn regions<'a>(nodes: impl IntoIterator<Item = &'a Standing>) -> usize {
    let regions = nodes
        .into_iter()
        .filter_map(|node| Domain::region_of(&node.profile));
    BTreeSet::from_iter(regions).len()
}

impl Topology {
    /// Those of `nodes`, be they voters or holders, that remain without `lost`. The bucket always does.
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

    /// Whether a blob with these holders depends on `domain`. Copies in lost regions count only if it has no others.
    pub(crate) fn is_only_in(&self, holders: &[NodeId], domain: Domain<'_>) -> bool {
        let mut copies = [self.present(holders), self.live(holders)].into_iter();
        copies
            .find(|copies| !copies.is_empty())
            .is_some_and(|copies| self.remaining(&copies, domain).is_empty())
    }

    /// Whether one of these copies still counts although its region is lost. No other copy may go in exchange for it.
    pub(super) fn relies_on_lost(&self, rules: &[RuleId], holders: &[NodeId]) -> bool {
        holders
            .iter()
            .any(|node| self.is_lost(*node) && self.is_lasting(rules, *node))
    }

    /// The regions of the voters and spares, whatever their state.
    pub fn regions(&self) -> BTreeSet<&str> {
        let members = self
            .nodes
            .values()
            .filter(|node| node.profile.blobs != BlobDuty::Cache);
        let regions = members.map(|node| node.profile.region.as_str());
        regions.filter(|region| !region.is_empty()).collect()
    }

    /// Whether the goal is to survive a region, and there are regions enough for a quorum without any one of them.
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
