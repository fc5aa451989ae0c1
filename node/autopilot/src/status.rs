//! Builds the information that `autopilot status` and `health` show about autopilot.

use std::time::Duration;

use metadata::ids::NodeId;
use metadata::log::{self, MetadataLog as _};
use metadata::profile::BlobDuty;
use metadata::query;
use proto::admin::{AutopilotNode, AutopilotStatus};
use runtime::Age as _;

use crate::plan::{Cluster, Node, Plan, list, tolerance};
use crate::{Autopilot, Report, Result};

/// How long a member is considered to have an empty disk after a new ID was requested from its address. An empty node
/// repeats its request more often than this.
const EMPTY_FOR: Duration = Duration::from_secs(30);

pub(crate) fn of(cluster: &Cluster, plan: &Plan) -> AutopilotStatus {
    let node = |node: &Node| AutopilotNode {
        id: node.id.0,
        grpc_address: node.address.clone(),
        role: match node.profile.blobs {
            _ if node.id == cluster.leader => "leader",
            _ if node.is_voter => "voter",
            BlobDuty::Cache => "edge",
            BlobDuty::Hold | BlobDuty::None => "spare",
        }
        .to_owned(),
        health: node.health.name().to_owned(),
        region: node.profile.region.clone(),
        zone: node.profile.zone.clone(),
        is_draining: node.is_draining,
    };
    AutopilotStatus {
        settings: Some(cluster.settings.clone()),
        failure_tolerance: u32::try_from(tolerance(&cluster.voters()).unwrap_or(0)).ok(),
        action: plan.action.iter().map(ToString::to_string).collect(),
        waiting: plan.waiting.clone(),
        nodes: cluster.nodes.iter().map(node).collect(),
        survival: None,
        zone_survival: None,
    }
}

impl Autopilot {
    /// Returns autopilot's status. On a node other than the leader, it contains only the settings and the reason why
    /// the rest is missing.
    pub fn status(&self) -> Result<AutopilotStatus> {
        let status = self.current_plan().unwrap_or_else(|| {
            let reason = if self.raft.is_removed() {
                "this node was removed from the cluster; ask a member of the cluster instead"
                    .to_owned()
            } else if self.raft.has_quorum() {
                "the leader has not reported autopilot's status yet".to_owned()
            } else {
                self.explain_no_quorum()
            };
            AutopilotStatus {
                waiting: vec![reason],
                ..AutopilotStatus::default()
            }
        });
        Ok(AutopilotStatus {
            settings: Some(self.settings()?.0),
            ..status
        })
    }

    fn current_plan(&self) -> Option<AutopilotStatus> {
        let Report { term, status, .. } = self.latest.lock().clone();
        (self.raft.is_leader() && self.raft.has_quorum() && term == self.raft.status().term)
            .then_some(status)
    }

    /// Returns true if `node` is a draining voter that autopilot is about to replace with a spare. Call this only on
    /// the leader.
    pub fn is_moving_vote(&self, node: NodeId) -> Result<bool> {
        let status = self.raft.status();
        let has_spare = {
            let latest = self.latest.lock();
            // A new leader needs up to a second for its first report. Until then, assume that a spare exists.
            latest.has_spare || latest.term != status.term
        };
        let is_voter = status
            .members
            .iter()
            .any(|member| member.node == node && member.is_voter);
        let record = log::read(&*self.raft, |view| query::node(view, node))?;
        let is_draining = record.is_some_and(|record| record.state.is_draining);
        Ok(has_spare && is_voter && is_draining && self.settings()?.0.enabled)
    }

    /// Returns a health warning for each thing that autopilot is waiting for. The list is empty unless this node is the
    /// leader and autopilot is enabled.
    pub fn warnings(&self) -> Vec<String> {
        let plan = self.current_plan().filter(|plan| {
            plan.settings
                .as_ref()
                .is_some_and(|settings| settings.enabled)
        });
        plan.iter()
            .flat_map(|plan| &plan.waiting)
            .map(|reason| format!("autopilot: {reason}"))
            .collect()
    }

    pub(crate) fn explain_no_quorum(&self) -> String {
        self.lost_majority()
            .unwrap_or_else(|| "the cluster has no quorum".to_owned())
    }

    /// Returns recovery instructions if so many voters have lost their disks that the others can never form a quorum.
    pub fn lost_majority(&self) -> Option<String> {
        let (status, emptied) = (self.raft.status(), self.emptied.lock());
        let empty = status
            .voter_sets
            .iter()
            .filter(|_| !status.has_quorum)
            .find_map(|voters| {
                let empty = Vec::from_iter(
                    voters
                        .iter()
                        .filter(|node| emptied.get(node).is_some_and(|at| at.age() < EMPTY_FOR)),
                );
                (!empty.is_empty() && 2 * empty.len() >= voters.len()).then(|| list(empty))
            })?;
        Some(format!(
            "voters {empty} came back with empty disks, so the cluster cannot form a quorum. \
             Autopilot cannot repair this. Mount the old disks of those voters, or run \
             `clusterctl recover` and follow its plan"
        ))
    }
}
