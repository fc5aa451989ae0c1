//! Keeps a terminating pod running while the cluster needs its vote or its copies (decision 81). A StatefulSet's rollout
//! ignores the disruption budget, so the pod itself must delay its shutdown while another pod is down.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use autopilot::Autopilot;
use metadata::connectivity::Connectivity;
use metadata::ids::NodeId;
use metadata::log::{self, MetadataLog as _};
use metadata::placement::Topology;
use metadata::query;
use replication::obstacles::Cause;
use runtime::Age as _;

use super::kubernetes::{ApiError, StatefulSet};
use super::membership::Membership;
use super::monitor::Monitor;
use super::stop_check::{self, Remaining};

const INTERVAL: Duration = Duration::from_millis(500);
/// The maximum age of a peer's report. A pod announces its termination for this long before it decides whether to stop.
/// If two pods terminate at the same time, at least one of them therefore knows about the other.
const REPORT_AGE_MAX: Duration = Duration::from_secs(5);
/// If the cluster has no quorum for this long, or all peers are terminating for this long, a pod stops even though the
/// cluster needs it. The time is longer than a leader election.
const USELESS_MAX: Duration = Duration::from_secs(5);
/// How often a waiting pod asks the Kubernetes API whether the pod or its StatefulSet was deleted, or the StatefulSet
/// was scaled down.
const API_INTERVAL: Duration = Duration::from_secs(2);

pub(crate) struct Handover {
    monitor: Arc<Monitor>,
    autopilot: Arc<Autopilot>,
    stateful_set: Arc<StatefulSet>,
}

impl Handover {
    /// Creates the handover for a node in a Kubernetes pod. Returns `None` if the node does not run in a pod. Such a
    /// node stops without waiting, because an operator chooses when to stop it.
    pub(crate) fn in_pod(monitor: Arc<Monitor>, membership: &Membership) -> Option<Handover> {
        Some(Handover {
            monitor,
            autopilot: membership.autopilot.clone(),
            stateful_set: membership.stateful_set.clone()?,
        })
    }

    /// Waits until this pod may stop, or until further waiting would not help the cluster. There is no timeout, because
    /// the kubelet kills the pod at the end of its grace period.
    pub(crate) async fn await_turn(&self) {
        if self.monitor.raft.status().members.len() <= 1 {
            return;
        }
        self.announce(Cause::Terminating, "this pod is terminating")
            .await;
        tokio::select! {
            () = self.until_not_needed() => {}
            () = self.until_dismissed() => tracing::info!(
                "stopping without a handover, because the pod was deleted by force or the \
                 StatefulSet keeps at most one pod"
            ),
        }
        self.announce(Cause::Stopping, "stopping").await;
    }

    async fn announce(&self, cause: Cause, reason: &str) {
        *self.monitor.departure.lock() = Some((cause, reason.to_owned()));
        self.monitor.assess().await;
    }

    async fn until_not_needed(&self) {
        let announced = runtime::now();
        let (mut was_useful, mut has_waited) = (announced, false);
        loop {
            let peers = self.peers();
            if self.monitor.raft.has_quorum() && peers.has_one_that_stays() {
                was_useful = runtime::now();
            }
            if announced.age() >= REPORT_AGE_MAX {
                let Some(need) = self.need(&peers.remaining(announced.age())) else {
                    return tracing::info!(
                        has_waited,
                        "the cluster does not need this pod, so it stops"
                    );
                };
                if was_useful.age() >= USELESS_MAX {
                    return tracing::warn!(
                        "stopping without a handover, because there is no quorum or all pods are stopping"
                    );
                }
                let reason = format!(
                    "this pod is terminating, but keeps running because {need}; see \
                     deploy/docs/kubernetes.md, Rollouts"
                );
                if !std::mem::replace(&mut has_waited, true) {
                    tracing::warn!("{reason}");
                }
                *self.monitor.departure.lock() = Some((Cause::Terminating, reason));
            }
            tokio::time::sleep(INTERVAL).await;
        }
    }

    /// Returns once the StatefulSet is deleted or has at most one replica, or once the pod is deleted by force. The
    /// kubelet does not shorten a grace period that has begun, so the pod must detect a forced deletion itself. It can,
    /// because that deletion revokes the pod's API token.
    async fn until_dismissed(&self) {
        loop {
            match self.stateful_set.replicas().await {
                Ok(0 | 1) => return,
                Err(error @ ApiError::Refused(..)) if error.is_final() => return,
                Ok(_) | Err(_) => tokio::time::sleep(API_INTERVAL).await,
            }
        }
    }

    fn peers(&self) -> Peers {
        let (me, replication) = (self.monitor.raft.node_id(), &self.monitor.replication);
        let links = replication.connectivity();
        let responding = links.0.keys().filter(|node| **node != me);
        let causes = responding.map(|&node| {
            // A node before version 0.6.0 reports no obstacles, so it counts as healthy while it responds.
            let report = replication.obstacles_of(node).unwrap_or_default();
            (node, report.of_pushes)
        });
        Peers {
            me,
            voters: self.monitor.raft.status().voter_sets.concat(),
            causes: causes.collect(),
            links,
        }
    }

    /// Returns the reason why the cluster needs this pod, or `None` if the pod may stop. A pod that cannot read its
    /// state may stop too, because it is of no use to the cluster.
    fn need(&self, remaining: &Remaining) -> Option<String> {
        let raft = &*self.monitor.raft;
        let read = log::read(raft, |view| {
            Ok((Topology::load(view)?, query::blob_groups(view)?))
        });
        let (topology, mut groups) = read.ok()?;
        let mut voter_sets = raft.status().voter_sets;
        // If one of this pod's disks is stalled, the cluster cannot use the copies or the vote on that disk, so they
        // are no reason to wait. A restart may also clear the stall.
        for obstacle in self.monitor.replication.obstacles() {
            match obstacle.cause {
                Cause::BlobDiskStalled => groups.clear(),
                Cause::LogDiskStalled => voter_sets.clear(),
                _ => {}
            }
        }
        stop_check::need_for(
            raft.node_id(),
            remaining,
            &voter_sets,
            stop_check::autopilot_voters(&self.autopilot)?,
            &topology,
            &groups,
        )
    }
}

/// This pod's view of the other nodes, excluding edge nodes.
struct Peers {
    me: NodeId,
    voters: Vec<NodeId>,
    /// For each node that responds, the causes of the obstacles that it reports.
    causes: BTreeMap<NodeId, Vec<Cause>>,
    links: Connectivity,
}

/// Returns true if a node with these obstacles has not been told to stop.
fn stays(causes: &[Cause]) -> bool {
    !causes.contains(&Cause::Terminating) && !causes.contains(&Cause::Stopping)
}

impl Peers {
    fn has_one_that_stays(&self) -> bool {
        self.causes.values().any(|causes| stays(causes))
    }

    /// Returns the nodes that this pod can rely on, after it has announced its termination for `announced_for`.
    ///
    /// Of two terminating pods, the one with the higher node ID stops first, and relies on the other to wait. That is only
    /// safe once the other pod has seen the announcement, and has reported afterwards that it is still waiting.
    fn remaining(&self, announced_for: Duration) -> Remaining {
        let waits_for_me = |node: NodeId, causes: &[Cause]| {
            causes.contains(&Cause::Terminating)
                && node < self.me
                && announced_for >= 2 * REPORT_AGE_MAX
        };
        let mut remaining = Remaining::default();
        for (&node, causes) in &self.causes {
            if !stays(causes) && !waits_for_me(node, causes) {
                continue;
            }
            let cannot_vote = |cause: &Cause| {
                matches!(
                    cause,
                    Cause::Consensus | Cause::VoteWithheld | Cause::LogDiskStalled
                )
            };
            if self.voters.contains(&node) && !causes.iter().any(cannot_vote) {
                remaining.electors.insert(node);
            }
            if !causes.contains(&Cause::BlobDiskStalled) {
                remaining.holders.insert(node);
            }
        }
        // Count a voter only if this pod and all other remaining voters can reach it. A restarted pod has a new
        // address, which the other pods may not have learnt from DNS yet.
        let mut observers = remaining.electors.clone();
        observers.insert(self.me);
        remaining.electors.retain(|node| {
            let mut others = observers.iter().filter(|other| *other != node);
            others.all(|other| {
                self.links
                    .0
                    .get(other)
                    .is_none_or(|seen| seen.reached.contains(node))
            })
        });
        remaining
    }
}

#[cfg(test)]
mod tests {
    use metadata::connectivity::Contacts;

    use super::Cause::{BlobDiskStalled, Consensus, Other, Refilling, Stopping, Terminating};
    use super::*;

    const WAITS: &[Cause] = &[Terminating, Other];
    const LEAVES: &[Cause] = &[Stopping, Other];

    /// Returns what node 2 knows of the nodes 1 and 3.
    fn peers(first: &[Cause], third: &[Cause]) -> Peers {
        Peers {
            me: NodeId(2),
            voters: (1..=3).map(NodeId).collect(),
            causes: [(NodeId(1), first.to_vec()), (NodeId(3), third.to_vec())].into(),
            links: Connectivity::default(),
        }
    }

    /// Returns the IDs of the electors and of the holders.
    fn remaining(peers: &Peers, seconds: u64) -> [Vec<u64>; 2] {
        let remaining = peers.remaining(Duration::from_secs(seconds));
        [remaining.electors, remaining.holders]
            .map(|nodes| nodes.iter().map(|node| node.0).collect())
    }

    #[test]
    fn a_pod_relies_only_on_terminating_pods_that_come_later_and_know_of_it() {
        assert_eq!(remaining(&peers(WAITS, &[]), 10), [[1, 3]; 2]);
        assert_eq!(remaining(&peers(WAITS, &[]), 9), [[3]; 2]);
        assert_eq!(remaining(&peers(LEAVES, &[]), 10), [[3]; 2]);
        assert_eq!(remaining(&peers(&[], WAITS), 10), [[1]; 2]);
    }

    #[test]
    fn votes_and_copies_are_judged_separately() {
        assert_eq!(
            remaining(&peers(&[Consensus], &[BlobDiskStalled]), 5),
            [[3], [1]]
        );
        assert_eq!(remaining(&peers(&[Refilling], &[]), 5), [[1, 3]; 2]);
    }

    #[test]
    fn a_voter_that_another_voter_cannot_reach_does_not_count() {
        let mut peers = peers(&[], &[]);
        peers.links.0.insert(NodeId(1), Contacts::default());
        assert_eq!(remaining(&peers, 5), [vec![1], vec![1, 3]]);
        // It does not matter what a learner reaches.
        peers.voters.remove(0);
        assert_eq!(remaining(&peers, 5), [vec![3], vec![1, 3]]);
    }

    #[test]
    fn waiting_is_useless_when_every_other_pod_stops() {
        assert!(!peers(WAITS, LEAVES).has_one_that_stays());
        assert!(peers(WAITS, &[Refilling]).has_one_that_stays());
        assert!(peers(WAITS, &[Other]).has_one_that_stays());
    }
}
