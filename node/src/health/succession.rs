//! Transfers leadership to another voter if a fault keeps this node from running the leader's background jobs.

use std::time::Duration;

use consensus::RaftNode;
use metadata::ids::NodeId;
use metadata::log::{self, MetadataLog as _};
use metadata::placement::Topology;
use replication::Replication;
use replication::obstacles::{Cause, Obstacle};

use super::balancing::has_settled;

const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);

/// Transfers leadership if one of `obstacles` hinders this leader, and another voter reports no such obstacle.
pub(crate) async fn hand_over_if_hindered(
    raft: &RaftNode,
    replication: &Replication,
    obstacles: &[Obstacle],
) {
    // The consensus layer handles a stalled log disk itself. That layer reacts sooner than this function, and needs no
    // health report from the next leader.
    if raft.disk_hangs() {
        return;
    }
    let is_hindrance = |one: &&Obstacle| one.cause.hinders_leading() && has_settled(one);
    let Some(obstacle) = obstacles
        .iter()
        .find(is_hindrance)
        .filter(|_| raft.is_leader())
    else {
        return;
    };
    let Some(successor) = successor(raft, replication) else {
        return;
    };
    let deadline = runtime::now() + TRANSFER_TIMEOUT;
    match raft.transfer_leadership(Some(successor), deadline).await {
        Ok(leader) => tracing::warn!(%leader, reason = obstacle.reason, "transferred leadership"),
        Err(error) => {
            tracing::warn!(%error, reason = obstacle.reason, "failed to transfer leadership")
        }
    }
}

/// Chooses the next leader among the voters that store blobs. Witnesses are excluded even though they report no disk
/// faults, because some of the leader's jobs need a blob disk.
fn successor(raft: &RaftNode, replication: &Replication) -> Option<NodeId> {
    let holders = log::read(raft, Topology::load).ok()?.up();
    let candidates = raft.known_voters().into_iter().filter_map(|voter| {
        let causes = replication.obstacles_of(voter)?.of_pushes;
        let is_unfit = |cause: &Cause| {
            cause.hinders_leading()
                || cause.is_departure()
                || matches!(
                    cause,
                    Cause::Consensus | Cause::VoteWithheld | Cause::Untested | Cause::Other
                )
        };
        (holders.contains(&voter) && !causes.iter().any(is_unfit)).then_some((causes.len(), voter))
    });
    candidates.min().map(|(_, voter)| voter)
}
