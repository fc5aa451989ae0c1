//! Whether this node can serve.

use consensus::RaftNode;
use metadata::log::{self, Behind, MetadataLog as _, Ownership};
use metadata::profile::BlobDuty;
use metadata::query;
use registry::Registry;
use storage::blob::{BlobHealth, BlobStore, DirectoryBlobs};

const AWAITS_VOTE: &str = "the former node at this address still has its vote";
const LOST_BUCKET: &str = "this node is fenced from its bucket, which has another owner; it takes no pushes, and its tags may be old";

/// Why the node cannot serve; `None` when it can.
///
/// A node whose blob directory takes no writes still answers reads, but pushes should go to the others.
pub async fn reason(raft: &RaftNode, blobs: &DirectoryBlobs) -> Option<String> {
    reason_with(raft, blobs).await
}

/// [`reason`] for any blob store.
pub(crate) async fn reason_with(raft: &RaftNode, blobs: &dyn BlobStore) -> Option<String> {
    let reason = of_raft(raft)
        .or_else(|| awaits_vote(raft).then(|| AWAITS_VOTE.to_owned()))
        .or_else(|| (raft.ownership() == Ownership::Fenced).then(|| LOST_BUCKET.to_owned()));
    match reason {
        None => blobs.trouble().await,
        reason => reason,
    }
}

/// Why a load balancer should send pushes elsewhere. A cache makes room when a push needs it.
pub(crate) async fn full_disk(registry: &Registry, blobs: &dyn BlobStore) -> Option<String> {
    let is_full = matches!(blobs.health().await, Ok(BlobHealth::Full))
        && registry.cache_status().is_none_or(|cache| cache.blobs == 0);
    is_full.then(|| "this node takes no pushes: its disk is full".to_owned())
}

/// Why the node cannot serve pulls at its configured read level; `None` when it can. A blob directory that takes no writes
/// is no reason.
pub(crate) fn reason_for_pulls(raft: &RaftNode, registry: &Registry) -> Option<String> {
    if is_drained(raft) {
        return Some("this node is drained".to_owned());
    } else if awaits_vote(raft) {
        return Some(AWAITS_VOTE.to_owned());
    }
    // A rollout must not take a restarted node for ready, and stop the next one, before the leader has found it.
    of_raft(raft).filter(|_| raft.awaits_leader() || !registry.serves_stale_reads())
}

/// A rolling restart or a disruption budget would otherwise count it as a voter.
fn awaits_vote(raft: &RaftNode) -> bool {
    let status = raft.status();
    let own = status
        .members
        .iter()
        .find(|own| own.node == status.node && !own.is_voter && status.has_quorum);
    own.is_some_and(|own| {
        status
            .members
            .iter()
            .any(|other| other.is_voter && other.grpc_address == own.grpc_address)
    })
}

/// It could be removed at any moment. An edge or a witness that once held copies stays marked as draining.
fn is_drained(raft: &RaftNode) -> bool {
    let node = raft.node_id();
    let read = log::read(raft, |view| {
        let drains = query::node(view, node)?
            .is_some_and(|own| own.state.is_draining && own.profile.blobs == BlobDuty::Hold);
        Ok(drains && query::needed_copies_on(view, node)?.blobs == 0)
    });
    matches!(read, Ok(true))
}

fn of_raft(raft: &RaftNode) -> Option<String> {
    if raft.is_claimed_elsewhere() {
        return Some("this node ID is registered in another cluster with another disk".to_owned());
    }
    if raft.disk_hangs() {
        return Some("the Raft log disk is stalled".to_owned());
    }
    let status = raft.status();
    if raft.is_removed() {
        return Some("this node was removed from the cluster".to_owned());
    }
    if raft.can_serve() {
        // A node that the state does not know yet cannot hold tickets or copies.
        return match log::read(raft, |view| query::node(view, status.node)) {
            Ok(Some(_)) => match raft.duty_obstacle() {
                Ok(obstacle) => obstacle.map(|obstacle| obstacle.to_string()),
                Err(error) => Some(error.to_string()),
            },
            Ok(None) => Some("this node is not registered yet".to_owned()),
            Err(error) => Some(error.to_string()),
        };
    }
    Some(match status.leader {
        None if status.has_quorum => "no leader is known".to_owned(),
        None => "no quorum: no leader is known".to_owned(),
        Some(leader) if !status.has_quorum && leader == status.node => {
            "no quorum: this node is the leader, and cannot reach a majority of the voters"
                .to_owned()
        }
        Some(leader) if !status.has_quorum => {
            format!(
                "no quorum: leader {leader} is unreachable, or cannot reach a majority of the voters"
            )
        }
        Some(_) => match (raft.behind(), status.committed) {
            (Some(Behind::Stalled(lag)), _) => format!(
                "this node lags: a read has waited {} s for the entry after {} to be applied",
                lag.as_secs(),
                status.applied
            ),
            (_, Some(committed)) if committed > status.applied => {
                format!("this node lags: applied {} of {committed}", status.applied)
            }
            _ => "this node is catching up with the leader".to_owned(),
        },
    })
}
