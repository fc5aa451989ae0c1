//! Records which edge nodes are absent, and how long an absence is tolerated. See decision 68.

use std::collections::BTreeSet;

use proto::resource::{EdgeAbsence, EdgeAbsences, EdgePolicy};

use crate::ids::NodeId;
use crate::profile::{BlobDuty, NodeProfile};
use crate::resource::{self, SINGLETON};
use crate::view::{MetadataView, ViewError};

crate::plain_kind! {
    /// The list of absent edge nodes, which the leader maintains.
    pub Absences(EdgeAbsences) = "edge-absences",
    const IS_BOOKKEEPING: bool = true;
}

crate::plain_kind! {
    /// The operator's setting for how long an edge node may be absent.
    pub EdgePolicies(EdgePolicy) = "edge-policy",
    fn summary(policy: &EdgePolicy) -> String {
        format!("an edge may be absent for {} s", policy.max_absence_ms / 1000)
    }
}

/// Returns the absent edge nodes, in ascending order of node ID.
pub fn absences(view: &dyn MetadataView) -> Result<Vec<EdgeAbsence>, ViewError> {
    let stored = resource::get::<Absences>(view, SINGLETON)?;
    Ok(stored.map(|stored| stored.body.edges).unwrap_or_default())
}

/// Returns the absent edge nodes that do not respond to the leader. This excludes the edges that respond again but are
/// still catching up.
pub fn silent(view: &dyn MetadataView) -> Result<BTreeSet<NodeId>, ViewError> {
    let silent = absences(view)?.into_iter().filter(|one| !one.is_back);
    Ok(silent.map(|one| NodeId(one.node_id)).collect())
}

/// Returns how long an edge node may be absent, in milliseconds. The default is 0.
pub fn max_absence_ms(view: &dyn MetadataView) -> Result<u64, ViewError> {
    let stored = resource::get::<EdgePolicies>(view, SINGLETON)?;
    Ok(stored.map_or(0, |stored| stored.body.max_absence_ms))
}

/// Returns true if `peer` is an edge node outside the region of `own`. If `own` has no region, every edge counts as
/// remote.
pub fn is_remote_edge(own: &NodeProfile, peer: &NodeProfile) -> bool {
    peer.blobs == BlobDuty::Cache && (own.region.is_empty() || own.region != peer.region)
}
