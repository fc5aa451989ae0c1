//! Remembers the addresses of the members that a recovery removed. One of them may have been recovered separately, and
//! would then run a rival cluster.

use proto::resource::{FormerMember, FormerMembers};

use crate::profile::BlobDuty;
use crate::query;
use crate::resource::{self, SINGLETON};
use crate::view::{MetadataView, ViewError};

/// How long the addresses of former members are watched: 30 days of log time. After that time, the addresses may belong
/// to other machines.
const WATCHED_MS: u64 = 30 * 24 * 3600 * 1000;

crate::plain_kind! {
    /// The members, other than edge nodes, that the cluster had before its last recovery.
    pub Former(FormerMembers) = "former-members", const IS_BOOKKEEPING: bool = true;
    // A recovery must work below the feature level `FLOOR`.
    const FEATURE_LEVEL: u32 = crate::feature_level::RESOURCES_LEVEL;
}

/// Returns the member list to store when a cluster is recovered from this state. Edge nodes are left out, because no
/// cluster is recovered from an edge.
pub fn record(view: &dyn MetadataView) -> Result<FormerMembers, ViewError> {
    let mut nodes = query::nodes(view)?;
    nodes.retain(|node| node.profile.blobs != BlobDuty::Cache);
    let members = nodes.into_iter().map(|node| FormerMember {
        node_id: node.node.0,
        grpc_address: node.grpc_address,
    });
    Ok(FormerMembers {
        members: members.collect(),
        log_time_ms: query::time(view)?.0.0,
    })
}

/// Returns the former members that should be watched after a recent recovery. A former member is left out if a
/// registered node uses its address.
pub fn to_watch(view: &dyn MetadataView) -> Result<Vec<FormerMember>, ViewError> {
    let Some(stored) = resource::get::<Former>(view, SINGLETON)? else {
        return Ok(Vec::new());
    };
    let FormerMembers {
        mut members,
        log_time_ms,
    } = stored.body;
    if query::time(view)?.0.0.saturating_sub(log_time_ms) >= WATCHED_MS {
        return Ok(Vec::new());
    }
    let nodes = query::nodes(view)?;
    members.retain(|former| {
        nodes
            .iter()
            .all(|node| node.grpc_address != former.grpc_address)
    });
    Ok(members)
}

#[cfg(test)]
mod tests;
