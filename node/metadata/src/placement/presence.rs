//! Decides whether a node's blob copies and its vote can be counted on. All such checks go through
//! [`Topology::presence`].

use super::{Standing, Topology, lost_domains};
use crate::ids::NodeId;
use crate::query;
use crate::view::{MetadataView, ViewError};

/// The availability of a node, ordered from best to worst. Draining does not affect it: a draining node only stops
/// accepting new copies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Presence {
    /// The node's copies can be read, and it can vote.
    Present,
    /// The observing node cannot reach this node. That is local knowledge, so `apply` never sees this value.
    Silent,
    /// The node's region or zone is recorded as lost. Its copies still count as durable, but cannot be read.
    Lost,
    /// The node is marked as down. Its copies do not count, and repair replaces them.
    Down,
}

impl Topology {
    /// Loads only the data that [`Topology::presence`] needs for these nodes. Use it where [`Topology::load`] is too
    /// slow.
    ///
    /// # Errors
    /// [`ViewError`].
    pub fn of_nodes(view: &dyn MetadataView, nodes: &[NodeId]) -> Result<Topology, ViewError> {
        let mut topology = Topology::default();
        for id in nodes {
            if let Some(node) = query::node(view, *id)? {
                let (state, profile) = (node.state, node.profile);
                topology.nodes.insert(*id, Standing { state, profile });
            }
        }
        if topology
            .nodes
            .values()
            .any(|node| !node.profile.region.is_empty() || !node.profile.zone.is_empty())
        {
            let lost = lost_domains(view)?;
            (topology.lost_regions, topology.lost_zones) = (lost.regions, lost.zones);
        }
        Ok(topology)
    }

    /// Marks the nodes that the observer cannot reach, according to `reaches`, as silent.
    #[must_use]
    pub fn seen_by(mut self, reaches: impl Fn(NodeId) -> bool) -> Topology {
        self.silent = self
            .nodes
            .keys()
            .copied()
            .filter(|node| !reaches(*node))
            .collect();
        self
    }

    /// Returns the availability of a node. The bucket always counts as present.
    pub fn presence(&self, node: NodeId) -> Presence {
        match self.nodes.get(&node) {
            Some(known) if known.state.is_down => Presence::Down,
            Some(known) if self.lost().contains(known) => Presence::Lost,
            _ if self.silent.contains(&node) => Presence::Silent,
            _ => Presence::Present,
        }
    }

    /// Returns the nodes among `nodes` that are available now.
    pub fn present(&self, nodes: &[NodeId]) -> Vec<NodeId> {
        let is_present = |node: &NodeId| self.presence(*node) == Presence::Present;
        nodes.iter().copied().filter(is_present).collect()
    }

    /// How many copies of a blob can be read now.
    pub fn present_copies(&self, holders: &[NodeId]) -> u32 {
        self.live_copies(&self.present(holders))
    }

    /// Returns the nodes among `nodes` that are not down. Their copies count as durable.
    pub(crate) fn live(&self, nodes: &[NodeId]) -> Vec<NodeId> {
        let is_live = |node: &NodeId| self.presence(*node) != Presence::Down;
        nodes.iter().copied().filter(is_live).collect()
    }
}
