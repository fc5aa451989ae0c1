//! The records that autopilot keeps about nodes.

use proto::resource::ManagedNode;

use crate::ids::{LogIndex, NodeId};
use crate::resource::{self, ABSENT};
use crate::view::{MetadataView, ViewError};

crate::plain_kind! {
    /// Autopilot's record of each node, keyed by node ID.
    pub Managed(ManagedNode) = "autopilot-node",
    const IS_BOOKKEEPING: bool = true;
}

/// Returns autopilot's record of a node with its revision, or an empty record if none is stored.
pub fn managed(
    view: &dyn MetadataView,
    node: NodeId,
) -> Result<(ManagedNode, LogIndex), ViewError> {
    let stored = resource::get::<Managed>(view, &node.to_string())?;
    Ok(stored.map_or((ManagedNode::default(), ABSENT), |stored| {
        (stored.body, stored.revision)
    }))
}
