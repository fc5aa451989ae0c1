//! The autopilot loop on the leader. Each iteration observes the cluster, plans at most one change, records it in the
//! audit log and performs it.

use std::sync::Arc;
use std::time::Duration;

use consensus::{Member, MembershipError, RemoveOptions};
use metadata::command::{Command, SetNodeState};
use metadata::ids::NodeId;
use metadata::log::{self, MetadataLog};
use runtime::Job;

use crate::observe::History;
use crate::plan::{Action, Cluster, has_spare, list};
use crate::{Autopilot, Platform, Report, Result, deadline, status};

const INTERVAL: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(4);
/// The time limit for one attempt to remove a node. A removal writes a log entry for each of the node's blob copies.
/// After a timeout, more urgent changes run first, and then the removal continues.
const REMOVE_TIMEOUT: Duration = Duration::from_secs(120);

struct Pilot {
    autopilot: Arc<Autopilot>,
    platform: Arc<dyn Platform>,
    history: History,
    /// The last known list of nodes that the orchestrator is removing, and the Raft term in which it was read.
    leaving: (u64, Vec<NodeId>),
    /// The last action, if it failed. It is remembered so that retries of the same action do not add more audit events.
    failed: Option<Action>,
}

impl Autopilot {
    /// Starts the background job that maintains the membership while this node is the leader.
    pub fn start(self: &Arc<Self>, platform: Arc<dyn Platform>) {
        let log: Arc<dyn MetadataLog> = self.raft.clone();
        let mut job = Job::new(&self.work, "autopilot", "maintain the membership", INTERVAL)
            .on_leader(log::leading(&log))
            .retrying(INTERVAL, RETRY_MAX);
        let mut pilot = Pilot {
            autopilot: self.clone(),
            platform,
            history: History::default(),
            failed: None,
            leaving: (0, Vec::new()),
        };
        self.work.background("autopilot", async move {
            loop {
                job.run(Box::pin(pilot.step())).await;
            }
        });
    }

    async fn perform(self: Arc<Self>, action: Action, platform: Arc<dyn Platform>) -> Result<()> {
        match action {
            Action::SetVoters { from, to } => self.raft.set_voters(&from, &to, deadline()).await?,
            Action::Transfer(node) => self
                .raft
                .transfer_leadership(Some(node), deadline())
                .await
                .map(drop)?,
            Action::MarkDown(node) => {
                self.propose(
                    Command::SetNodeState(SetNodeState::down(node, true)),
                    crate::PRINCIPAL,
                )
                .await?
            }
            Action::Drain(node) => {
                self.update(node, |managed| managed.is_retired = true)
                    .await?;
                self.set_draining(node, true).await?;
            }
            Action::Reinstate(node) => {
                self.set_draining(node, false).await?;
                self.update(node, |managed| {
                    (managed.is_retired, managed.is_rebalanced) = (false, false)
                })
                .await?;
            }
            Action::Remove(node) => {
                self.update(node, |managed| managed.removed_by_autopilot = Some(true))
                    .await?;
                let deadline = runtime::now() + REMOVE_TIMEOUT;
                self.raft
                    .remove_as(crate::PRINCIPAL, node, RemoveOptions::default(), deadline)
                    .await?;
            }
            Action::Rebalance(node) => {
                platform.rebalance(node).await?;
                self.update(node, |managed| managed.is_rebalanced = true)
                    .await?;
            }
        }
        Ok(())
    }

    async fn set_draining(&self, node: NodeId, is_draining: bool) -> Result<()> {
        match self
            .raft
            .drain_as(crate::PRINCIPAL, node, Some(is_draining), deadline())
            .await
        {
            // If the node is unknown, it has never registered, so it has no blobs to drain.
            Ok(_) | Err(MembershipError::Unknown { .. }) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}

impl Pilot {
    async fn step(&mut self) -> Result<()> {
        let members = self.autopilot.raft.status().members.into_iter();
        let members = Vec::from_iter(members.map(|member| Member {
            node: member.node,
            grpc_address: member.grpc_address,
        }));
        // If the orchestrator is unreachable, report the error only at the end of this step, so that a dead voter is
        // still replaced.
        let scaled = self.platform.leaving(&members).await;
        let term = self.autopilot.raft.status().term;
        if scaled.is_ok() || self.leaving.0 != term {
            self.leaving = (term, scaled.as_deref().unwrap_or_default().to_vec());
        }
        if self.plan()?.is_some() {
            // Catch up with the log and plan again, because a new leader may not have applied `autopilot disable` yet.
            self.autopilot.raft.barrier(deadline()).await?;
            if let Some((cluster, action)) = self.plan()?
                && (scaled.is_ok() || !matches!(action, Action::Reinstate(_)))
            {
                self.act(&cluster, action).await?;
            }
        }
        scaled.map(drop)
    }

    fn plan(&mut self) -> Result<Option<(Cluster, Action)>> {
        let mut cluster = self.autopilot.observe(
            &mut self.history,
            &self.leaving.1,
            &self.platform.connectivity(),
        )?;
        for node in &mut cluster.nodes {
            node.is_terminating = self.platform.is_terminating(node.id);
            node.cannot_lead = self.platform.cannot_lead(node.id) || node.is_terminating;
        }
        let plan = cluster.plan();
        *self.autopilot.latest.lock() = Report {
            term: self.autopilot.raft.status().term,
            status: status::of(&cluster, &plan),
            has_spare: has_spare(&cluster),
        };
        Ok(plan.action.map(|action| (cluster, action)))
    }

    /// Performs an action. Its audit event is written first, so that a crash cannot leave a change unrecorded.
    async fn act(&mut self, cluster: &Cluster, action: Action) -> Result<()> {
        let (name, nodes) = match &action {
            Action::SetVoters { from, to } => {
                ("voters", Vec::from_iter(from.symmetric_difference(to)))
            }
            Action::Transfer(node) => ("transfer", vec![node]),
            Action::MarkDown(node) => ("down", vec![node]),
            Action::Drain(node) => ("drain", vec![node]),
            Action::Reinstate(node) => ("reinstate", vec![node]),
            Action::Remove(node) => ("remove", vec![node]),
            Action::Rebalance(node) => ("rebalance", vec![node]),
        };
        let affected = cluster
            .nodes
            .iter()
            .filter(|node| nodes.contains(&&node.id));
        let reasons = String::from_iter(affected.map(|node| {
            format!(
                "; node {} is {}",
                node.id,
                if node.is_leaving {
                    "scaled away"
                } else {
                    node.health.name()
                }
            )
        }));
        let (autopilot, target, is_retry) = (
            &self.autopilot,
            list(nodes),
            self.failed.take().as_ref() == Some(&action),
        );
        if !is_retry {
            autopilot
                .audit(name, target.clone(), format!("{action}{reasons}"))
                .await?;
        }
        let outcome = autopilot
            .tracked(Box::pin(
                autopilot
                    .clone()
                    .perform(action.clone(), self.platform.clone()),
            ))
            .await;
        self.failed = outcome.is_err().then(|| action.clone());
        match &outcome {
            Err(error) if !is_retry => {
                autopilot
                    .audit("fail", target, format!("failed to {action}: {error}"))
                    .await?
            }
            Ok(()) if is_retry => {
                autopilot
                    .audit(name, target, format!("{action}; a retry succeeded"))
                    .await?
            }
            _ => {}
        }
        outcome
    }
}
