//! Keeps a terminating pod running while the cluster needs its vote or its copies, or while the Service has no other
//! pod (decision 81). A StatefulSet's rollout ignores the disruption budget, so the pod itself must delay its shutdown.

use std::sync::Arc;
use std::time::{Duration, Instant};

use autopilot::Autopilot;
use metadata::ids::NodeId;
use metadata::log::MetadataLog as _;
use replication::NodeReport;
use replication::obstacles::Cause;
use runtime::Age as _;

use super::monitor::Monitor;
use super::stop_check::StopRule;
use super::survey::Survey;
use crate::membership::Membership;
use crate::membership::kubernetes::{Scale, StatefulSet};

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
    /// This pod's gRPC address.
    address: String,
}

impl Handover {
    /// Creates the handover for a node in a Kubernetes pod. Returns `None` if the node does not run in a pod. Such a
    /// node stops without waiting, because an operator chooses when to stop it.
    pub(crate) fn in_pod(monitor: Arc<Monitor>, membership: &Membership) -> Option<Handover> {
        Some(Handover {
            monitor,
            autopilot: membership.autopilot.clone(),
            stateful_set: membership.stateful_set.clone()?,
            address: membership.config.grpc_advertise.clone(),
        })
    }

    /// Waits until this pod may stop, or until further waiting would not help the cluster. There is no timeout, because
    /// the kubelet kills the pod at the end of its grace period.
    ///
    /// Returns the last time at which the pod was needed. Kubernetes may have sent clients to the pod until then.
    pub(crate) async fn await_turn(&self) -> Instant {
        let mut needed_at = runtime::now();
        if self.monitor.raft.status().members.len() <= 1 {
            return needed_at;
        }
        self.announce(Cause::Terminating, "this pod is terminating")
            .await;
        tokio::select! {
            () = self.until_not_needed(&mut needed_at) => {}
            () = self.until_dismissed() => tracing::info!(
                "stopping without a handover, because the pod was deleted by force or the \
                 StatefulSet keeps no other pod"
            ),
        }
        self.announce(Cause::Stopping, "stopping").await;
        needed_at
    }

    async fn announce(&self, cause: Cause, reason: &str) {
        *self.monitor.departure.lock() = Some((cause, reason.to_owned()));
        self.monitor.assess().await;
    }

    async fn until_not_needed(&self, needed_at: &mut Instant) {
        let announced = runtime::now();
        let (mut was_useful, mut has_waited) = (announced, false);
        loop {
            // A pod that cannot read its state is of no use to the cluster, so it may stop.
            let turn = self.turn(announced.age());
            if self.monitor.raft.has_quorum() && turn.as_ref().is_some_and(Turn::has_staying_peer) {
                was_useful = runtime::now();
            }
            let need = turn.and_then(|turn| turn.need());
            if need.is_some() {
                *needed_at = was_useful;
            }
            if announced.age() >= REPORT_AGE_MAX {
                let Some(need) = need else {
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

    /// Returns once the StatefulSet is deleted or keeps no other pod, or once the pod is deleted by force. The
    /// kubelet does not shorten a grace period that has begun, so the pod must detect a forced deletion itself. It can,
    /// because that deletion revokes the pod's API token.
    async fn until_dismissed(&self) {
        loop {
            match self.stateful_set.scale_while_stopping().await {
                Scale::Replicas(0) | Scale::Refused(_) => return,
                Scale::Replicas(1) if !self.stateful_set.is_surplus(&self.address, 1) => return,
                _ => tokio::time::sleep(API_INTERVAL).await,
            }
        }
    }

    fn turn(&self, announced_for: Duration) -> Option<Turn> {
        let Monitor {
            raft, replication, ..
        } = &*self.monitor;
        let survey = Survey::take(raft, replication).ok()?;
        let mut pods = raft.status().members;
        pods.retain(|member| self.stateful_set.ordinal(&member.grpc_address).is_some());
        Some(Turn {
            me: raft.node_id(),
            rule: StopRule::new(survey, &self.autopilot)?,
            pods: pods.into_iter().map(|member| member.node).collect(),
            announced_for,
        })
    }
}

/// What a terminating pod knows when it decides whether to stop.
struct Turn {
    me: NodeId,
    rule: StopRule,
    /// The members that are pods of this StatefulSet, and so share its Service.
    pods: Vec<NodeId>,
    /// How long this pod has announced its termination.
    announced_for: Duration,
}

impl Turn {
    fn peers(&self) -> impl Iterator<Item = (NodeId, &NodeReport)> {
        let reports = self.rule.survey.reports.iter();
        let reports = reports.map(|(node, report)| (*node, report));
        reports.filter(|(node, _)| *node != self.me)
    }

    fn has_staying_peer(&self) -> bool {
        self.peers().any(|(_, report)| !report.is_departing())
    }

    /// Returns true if this pod can rely on `node` to keep running.
    ///
    /// Of two terminating pods, the one with the higher node ID stops first, and relies on the other to wait. That is only
    /// safe once the other pod knows that this one is terminating, and has since reported that it is still waiting.
    fn stays(&self, node: NodeId) -> bool {
        self.rule.survey.reports.get(&node).is_some_and(|report| {
            let waits_for_me = report.causes.contains(&Cause::Terminating)
                && node < self.me
                && self.announced_for >= 2 * REPORT_AGE_MAX;
            !report.is_departing() || waits_for_me
        })
    }

    /// Returns true if other pods stay, and none of them passes its probe.
    fn is_last_endpoint(&self) -> bool {
        let mut staying = Vec::from_iter(self.peers());
        staying.retain(|(node, _)| self.pods.contains(node) && self.stays(*node));
        // A pod that waits offers no downloads, but passes its probe as this one does.
        let passes = |report: &NodeReport| report.offers_downloads || report.is_departing();
        !staying.is_empty() && !staying.iter().any(|(_, report)| passes(report))
    }

    /// Returns the reason why this pod must keep running, or `None` if it may stop. The pod does not wait if waiting
    /// cannot help. It also does not wait for a vote or a copy on its own stalled disk, because the cluster cannot use
    /// those and a restart may help.
    fn need(&self) -> Option<String> {
        let need = self.rule.need_for(self.me, |node| self.stays(node));
        let has = |cause| !self.rule.survey.is_free_of(self.me, &[cause]);
        if need.vote && !self.rule.lacks_voters_for_good() && !has(Cause::LogDiskStalled) {
            let why =
                "the quorum needs its vote, as too few other voters are ready and reach each other";
            Some(why.to_owned())
        } else if need.last_copies > 0 && !has(Cause::BlobDiskStalled) {
            let blobs = input::counted(need.last_copies, "blob");
            Some(format!("it has the only available copy of {blobs}"))
        } else {
            let can_serve = !has(Cause::LogDiskStalled) && !has(Cause::BlobDiskStalled);
            (can_serve && self.is_last_endpoint()).then(|| "no other pod is ready".to_owned())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Cause::{BlobDiskStalled, Comparing, LogDiskStalled, Stopping, Terminating};
    use super::*;
    use crate::health::survey::tests::{ids, survey};

    /// Returns the turn of node 2, in a StatefulSet of the nodes 1 to 3 of which `ready` pass their probe.
    fn turn(mut survey: Survey, ready: &[u64], seconds: u64) -> Turn {
        for node in ready {
            survey.report(*node).offers_downloads = true;
        }
        Turn {
            me: NodeId(2),
            rule: StopRule::of(survey.silent(4)),
            pods: ids(&[1, 2, 3]),
            announced_for: Duration::from_secs(seconds),
        }
    }

    fn need(survey: Survey, ready: &[u64], seconds: u64) -> &'static str {
        let need = turn(survey, ready, seconds).need().unwrap_or_default();
        let mut kinds = ["vote", "copy", "ready"].into_iter();
        kinds.find(|kind| need.contains(kind)).unwrap_or("")
    }

    fn healthy() -> Survey {
        survey(3, &[1, 2])
    }

    #[test]
    fn a_pod_relies_only_on_terminating_pods_that_come_later_and_know_of_it() {
        for (node, cause, seconds, expected) in [
            (1, Terminating, 10, ""),
            (1, Terminating, 9, "vote"),
            (1, Stopping, 10, "vote"),
            (3, Terminating, 10, "vote"),
        ] {
            let survey = healthy().reporting(node, cause);
            assert_eq!(need(survey, &[], seconds), expected, "{node} {cause:?}");
        }
    }

    #[test]
    fn a_pod_ignores_what_waiting_cannot_mend_and_still_waits_for_the_rest() {
        let two_voters = |survey| Survey {
            voter_sets: vec![ids(&[1, 2])],
            ..survey
        };
        let stalled = |survey: Survey, cause| survey.reporting(2, cause);
        for (why, survey, expected) in [
            ("all is well", healthy(), ""),
            (
                "a disk may be empty",
                healthy().reporting(1, Comparing),
                "copy",
            ),
            ("one copy by choice", survey(1, &[2]), ""),
            ("and a dead voter", survey(1, &[2]).silent(1), "vote"),
            ("two voters for good", two_voters(healthy()), ""),
            ("and a last copy", two_voters(survey(2, &[2])), "copy"),
            (
                "its blobs hang",
                stalled(survey(2, &[2]), BlobDiskStalled),
                "",
            ),
            (
                "its log hangs",
                stalled(survey(2, &[]).silent(1), LogDiskStalled),
                "",
            ),
        ] {
            assert_eq!(need(survey, &[3], 5), expected, "{why}");
        }
    }

    #[test]
    fn a_pod_waits_while_the_pods_that_stay_all_fail_their_probe() {
        assert_eq!(need(healthy(), &[], 5), "ready");
        assert_eq!(need(healthy(), &[1], 5), "");
        let mut elsewhere = turn(healthy(), &[1], 5);
        elsewhere.pods = ids(&[2, 3]);
        assert!(elsewhere.is_last_endpoint(), "node 1 is not in the Service");
        elsewhere.pods = ids(&[2]);
        assert!(!elsewhere.is_last_endpoint(), "no pod can take over");
    }

    #[test]
    fn waiting_is_useless_when_every_other_pod_stops() {
        let first_waits = || healthy().reporting(1, Terminating);
        assert!(turn(first_waits(), &[], 5).has_staying_peer());
        assert!(!turn(first_waits().reporting(3, Stopping), &[], 5).has_staying_peer());
    }
}
