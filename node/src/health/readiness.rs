//! Decides whether this node is ready to serve requests.

use consensus::{MemberStatus, RaftNode};
use metadata::ids::NodeId;
use metadata::log::{self, Behind, MetadataLog as _, Ownership};
use metadata::profile::BlobDuty;
use metadata::query;
use registry::Registry;
use storage::blob::DirectoryBlobs;

const AWAITS_VOTE: &str = "this node replaces a former node at the same address, which has not been removed from the \
     voters yet";
const LOST_BUCKET: &str = "this node is fenced from its bucket, which has another owner; the node takes no pushes, and \
     its tags may be out of date";

/// Returns the reason why the node is not ready, or `None` if it is ready.
///
/// A node whose blob directory is not writable counts as not ready. It still serves reads, but pushes should go to
/// other nodes.
pub async fn reason(raft: &RaftNode, blobs: &DirectoryBlobs) -> Option<String> {
    let reason = of_membership(raft).or_else(|| of_fence(raft));
    match reason {
        None => blobs.trouble().await,
        reason => reason,
    }
}

/// Returns the reason why the node cannot work as a full member of its cluster, or `None` if it can.
pub(super) fn of_membership(raft: &RaftNode) -> Option<String> {
    of_raft(raft).or_else(|| awaits_vote(raft).then(|| AWAITS_VOTE.to_owned()))
}

pub(super) fn of_fence(raft: &RaftNode) -> Option<String> {
    (raft.ownership() == Ownership::Fenced).then(|| LOST_BUCKET.to_owned())
}

/// Returns the reason why the node cannot serve pulls at its configured read level, or `None` if it can. The blob
/// directory does not have to be writable.
pub(crate) fn reason_for_pulls(raft: &RaftNode, registry: &Registry) -> Option<String> {
    if is_drained(raft) {
        return Some("this node is drained".to_owned());
    }
    of_membership_for_pulls(raft, registry)
}

/// Like [`of_membership`], but returns `None` if the node can still serve pulls.
pub(super) fn of_membership_for_pulls(raft: &RaftNode, registry: &Registry) -> Option<String> {
    if awaits_vote(raft) {
        return Some(AWAITS_VOTE.to_owned());
    }
    // Even if it may serve stale reads, a restarted node is not ready until the leader has contacted it. Otherwise a
    // rolling restart would stop the next node too early.
    of_raft(raft).filter(|_| raft.awaits_leader() || !registry.serves_stale_reads())
}

fn awaits_vote(raft: &RaftNode) -> bool {
    let status = raft.status();
    status.has_quorum && lacks_vote(status.node, &status.members, &status.voter_sets)
}

/// Returns true if `node` replaces a voter at the same address, and has not fully taken over its vote. The node must not
/// report ready in that case, because a rolling restart or a disruption budget would count it as a voter. During joint
/// consensus the old set of voters still needs a majority, so the node must be in every set.
fn lacks_vote(node: NodeId, members: &[MemberStatus], voter_sets: &[Vec<NodeId>]) -> bool {
    let Some(own) = members.iter().find(|own| own.node == node) else {
        return false;
    };
    let is_replaced = |other: &MemberStatus| {
        other.node != node && other.is_voter && other.grpc_address == own.grpc_address
    };
    members.iter().any(is_replaced) && !voter_sets.iter().all(|set| set.contains(&node))
}

/// Returns true if this node has finished draining, and so may be removed at any moment. Edges and witnesses are
/// excluded, because they stay marked as draining if they once held copies.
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
        return Some(
            "this node ID is registered in another cluster, and the disk that is registered there \
             is not this node's disk"
                .to_owned(),
        );
    }
    if raft.disk_hangs() {
        return Some("the Raft log disk is stalled".to_owned());
    }
    let status = raft.status();
    if raft.is_removed() {
        return Some("this node was removed from the cluster".to_owned());
    }
    if raft.can_serve() {
        // A node must be registered in the replicated state before it can accept uploads or hold blob copies.
        return match log::read(raft, |view| query::node(view, status.node)) {
            Ok(Some(_)) => match raft.duty_obstacle() {
                Ok(obstacle) => obstacle.map(|obstacle| obstacle.to_string()),
                Err(error) => Some(error.to_string()),
            },
            Ok(None) => Some("this node is not registered yet".to_owned()),
            Err(error) => Some(error.to_string()),
        };
    }
    let awaited = Vec::from_iter(
        raft.voters_awaited_by_copy()
            .iter()
            .map(ToString::to_string),
    );
    if !awaited.is_empty() && !status.has_quorum {
        return Some(format!(
            "no quorum: this node started from a copy that may be out of date, so it does not vote \
             until these voters respond: {}. If they are lost, run `clusterctl recover` \
             (deploy/docs/recovery.md)",
            awaited.join(", ")
        ));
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
                "this node lags: a read has waited {} s for the log entry after index {} to be \
                 applied",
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replacement_waits_until_joint_consensus_has_ended() {
        for (sets, expected) in [
            (&[[1, 2, 3]][..], true),
            (&[[1, 2, 3], [1, 2, 4]], true),
            (&[[1, 2, 4]], false),
            (&[[1, 2, 4], [1, 4, 5]], false),
        ] {
            let voter_sets = Vec::from_iter(sets.iter().map(|set| set.map(NodeId).to_vec()));
            // Node 4 has the address of node 3.
            let members =
                [(1, 1), (2, 2), (3, 3), (4, 3), (5, 5)].map(|(node, host)| MemberStatus {
                    node: NodeId(node),
                    grpc_address: format!("host{host}:5100"),
                    is_voter: sets.as_flattened().contains(&node),
                    matched: None,
                    lag_entries: None,
                    last_contact_ms: None,
                });
            assert_eq!(
                lacks_vote(NodeId(4), &members, &voter_sets),
                expected,
                "{sets:?}"
            );
            assert!(!lacks_vote(NodeId(1), &members, &voter_sets));
        }
    }
}
