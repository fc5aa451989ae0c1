//! What autopilot notes about a node.

use proto::resource::ManagedNode;

use crate::feature_level::GUARDS_LEVEL;
use crate::ids::{LogIndex, NodeId};
use crate::resource::{self, ABSENT};
use crate::view::{MetadataView, ViewError};

crate::plain_kind! {
    /// By node ID.
    pub Managed(ManagedNode) = "autopilot-node",
    const FEATURE_LEVEL: u32 = GUARDS_LEVEL;
    const IS_BOOKKEEPING: bool = true;
}

/// The note with its revision; an empty one if there is none.
pub fn managed(
    view: &dyn MetadataView,
    node: NodeId,
) -> Result<(ManagedNode, LogIndex), ViewError> {
    let stored = resource::get::<Managed>(view, &node.to_string())?;
    Ok(stored.map_or((ManagedNode::default(), ABSENT), |stored| {
        (stored.body, stored.revision)
    }))
}
