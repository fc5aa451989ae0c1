//! The members that a recovery left behind. Their addresses outlast their removal, because one may have been recovered too.

use proto::resource::{FormerMember, FormerMembers};

use crate::profile::BlobDuty;
use crate::query;
use crate::resource::{self, SINGLETON};
use crate::view::{MetadataView, ViewError};

/// Thirty days of log time. By then, the addresses may belong to somebody else.
const WATCHED_MS: u64 = 30 * 24 * 3600 * 1000;

crate::plain_kind! {
    /// Written by each recovery.
    pub Former(FormerMembers) = "former-members", const IS_BOOKKEEPING: bool = true;
}

/// The record for a recovery from this state. It leaves out edges, from which no cluster is recovered.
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

/// Those of a recent recovery at whose addresses no node is registered.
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
