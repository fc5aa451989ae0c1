//! Whether a node's copies and its vote count. Every such question is answered by [`Topology::presence`].

use super::{Standing, Topology, lost_regions};
use crate::ids::NodeId;
use crate::query;
use crate::view::{MetadataView, ViewError};

/// How far a node can be relied on, the best first. A drain changes none of this: it only keeps new copies away.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Presence {
    /// Its copies can be read, and its vote can be had.
    Present,
    /// The observer does not reach it. `apply` never sees this.
    Silent,
    /// Its region is recorded as lost. Its copies are still durable, but cannot be read.
    Lost,
    /// Its copies count for nothing, and repair replaces them.
    Down,
}

impl Topology {
    /// Only what [`Topology::presence`] needs of these nodes, for paths that cannot afford [`Topology::load`].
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
            .any(|node| !node.profile.region.is_empty())
        {
            topology.lost_regions = lost_regions(view)?;
        }
        Ok(topology)
    }

    /// The same for an observer that reaches only some of the nodes.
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

    /// The bucket is always present.
    pub fn presence(&self, node: NodeId) -> Presence {
        match self.nodes.get(&node) {
            Some(known) if known.state.is_down => Presence::Down,
            Some(known) if known.is_in(&self.lost_regions) => Presence::Lost,
            _ if self.silent.contains(&node) => Presence::Silent,
            _ => Presence::Present,
        }
    }

    /// Those of the holders or voters that can be used now.
    pub fn present(&self, nodes: &[NodeId]) -> Vec<NodeId> {
        let is_present = |node: &NodeId| self.presence(*node) == Presence::Present;
        nodes.iter().copied().filter(is_present).collect()
    }

    /// How many copies of a blob can be read now.
    pub fn present_copies(&self, holders: &[NodeId]) -> u32 {
        self.live_copies(&self.present(holders))
    }

    /// Those of the holders whose copies count as durable: all that are not down.
    pub(crate) fn live(&self, nodes: &[NodeId]) -> Vec<NodeId> {
        let is_live = |node: &NodeId| self.presence(*node) != Presence::Down;
        nodes.iter().copied().filter(is_live).collect()
    }
}
