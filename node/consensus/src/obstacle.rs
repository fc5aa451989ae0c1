//! Why a node does not do with blobs yet what its configuration says.

use std::sync::atomic::Ordering;

use metadata::ids::NodeId;
use metadata::log;
use metadata::profile::BlobDuty;
use metadata::query;
use metadata::view::ViewError;

use crate::node::RaftNode;

/// What an operator has to do first. The node goes on as before until then, and changes by itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DutyObstacle {
    /// What counts on it has to be there.
    #[error(
        "node.blobs = \"{duty}\" is pending because this node still holds copies; drain it first (member drain \
         {node})"
    )]
    HoldsCopies {
        /// This node.
        node: NodeId,
        /// What it shall do.
        duty: BlobDuty,
    },
    /// An edge is far away, and should never be needed for a decision.
    #[error(
        "node.blobs = \"cache\" is pending because an edge cannot be a voter; demote this node first (member \
         demote {node})"
    )]
    Votes {
        /// This node.
        node: NodeId,
    },
}

impl RaftNode {
    /// Why this node cannot do with blobs what it is configured to do; `None` when it can.
    ///
    /// # Errors
    /// The state cannot be read.
    pub fn duty_obstacle(&self) -> Result<Option<DutyObstacle>, ViewError> {
        let (node, duty) = (self.options.node, self.options.profile.blobs);
        if duty == BlobDuty::Hold {
            return Ok(None);
        }
        let counted = log::read(self, |view| query::blobs_of_node(view, node, None, 1))?;
        if !counted.is_empty() {
            return Ok(Some(DutyObstacle::HoldsCopies { node, duty }));
        }
        let votes = duty == BlobDuty::Cache && self.is_voter(node);
        Ok(votes.then_some(DutyObstacle::Votes { node }))
    }

    /// The same, and says so in the log when that is new.
    pub(crate) fn look_for_obstacle(&self) -> Result<Option<DutyObstacle>, ViewError> {
        let obstacle = self.duty_obstacle()?;
        let was_obstructed = self
            .duty_obstructed
            .swap(obstacle.is_some(), Ordering::Relaxed);
        if let Some(obstacle) = obstacle.filter(|_| !was_obstructed) {
            tracing::error!("{obstacle}");
        }
        Ok(obstacle)
    }
}
