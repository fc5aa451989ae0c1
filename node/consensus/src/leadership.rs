//! Handing leadership over: before a stop, when the disk hangs, and when an operator asks for it.

use std::time::{Duration, Instant};

use metadata::ids::NodeId;
use openraft::Instant as _;
use openraft::async_runtime::watch::WatchReceiver;
use runtime::Age as _;

use crate::error::MembershipError;
use crate::membership::lag;
use crate::node::RaftNode;
use crate::types::Metrics;

/// Between two looks at who leads.
const LOOK_INTERVAL: Duration = Duration::from_millis(50);

impl RaftNode {
    /// Who leads, as this node knows.
    pub fn leader(&self) -> Option<NodeId> {
        self.cluster.leader().map(|leader| leader.node)
    }

    /// Gives leadership, if this node has it, to the voter that lacks the least among those that answer. Returns when
    /// somebody else leads or at `deadline`; at once when there is nobody to take it.
    pub(crate) async fn hand_over(&self, deadline: Instant) {
        match self.transfer_leadership(None, deadline).await {
            Ok(leader) => tracing::info!(%leader, "transferred leadership"),
            Err(MembershipError::NotLeader { .. }) => {}
            Err(error) => tracing::info!(%error, "failed to transfer leadership"),
        }
    }

    /// Gives leadership to `to`, or to the voter that lacks the least among those that answer. Returns who leads then,
    /// which is another one when an election came between. Only on the leader; at once when `to` is this node.
    ///
    /// # Errors
    /// This node does not lead, `to` has no vote or does not answer, nobody else with a vote answers, or nobody took
    /// leadership over before `deadline`.
    pub async fn transfer_leadership(
        &self,
        to: Option<NodeId>,
        deadline: Instant,
    ) -> Result<NodeId, MembershipError> {
        let me = self.options.node;
        let mut metrics = self.cluster.raft.metrics();
        let began = runtime::now();
        let mut chosen = self.choose(&metrics.borrow_and_update(), to, began)?;
        if chosen == me {
            return Ok(me);
        }
        let timeout = self.options.election_timeout_min;
        if to.is_none() {
            // A voter that has just died still counts as answering, until the others have answered again.
            let renewed = self.quorum.renew_lease(&self.cluster.raft);
            let _ = tokio::time::timeout_at(deadline.min(began + timeout).into(), renewed).await;
        }
        // The term and the time of the last request, and when a successor was last in sight.
        let (mut asked, mut seen): (Option<(u64, Instant)>, _) = (None, runtime::now());
        while runtime::now() < deadline {
            let now = metrics.borrow_and_update().clone();
            if let Some(leader) = now
                .current_leader
                .map(NodeId)
                .filter(|leader| *leader != me)
            {
                return Ok(leader);
            }
            match self.choose(&now, to, began) {
                Ok(best) => {
                    seen = runtime::now();
                    // After a transfer has expired this node is elected again, and tries another voter.
                    asked = asked.filter(|(term, _)| *term == now.current_term);
                    if asked.is_none() {
                        chosen = best;
                    }
                    // A follower refuses while its log is not flushed.
                    if asked.is_none_or(|(_, at)| at.age() > timeout) {
                        asked = Some((now.current_term, seen));
                        let raft = self.cluster.raft.trigger();
                        let sent = raft.transfer_leader(chosen.0).await;
                        sent.map_err(|error| MembershipError::Fatal(error.to_string()))?;
                    }
                }
                Err(MembershipError::NotLeader { .. }) => seen = runtime::now(),
                // A leader that was just elected has heard nobody yet.
                Err(_) if seen.age() < timeout => {}
                Err(error) => return Err(error),
            }
            let until = deadline.min(runtime::now() + LOOK_INTERVAL);
            if let Ok(Err(_)) = tokio::time::timeout_at(until.into(), metrics.changed()).await {
                return Err(MembershipError::Fatal("raft stopped".into()));
            }
        }
        Err(MembershipError::NotTakenOver { node: chosen })
    }

    /// Who shall lead, seen from the leader. Voters that have answered `since` come first.
    fn choose(
        &self,
        metrics: &Metrics,
        to: Option<NodeId>,
        since: Instant,
    ) -> Result<NodeId, MembershipError> {
        if !metrics.state.is_leader() {
            let leader = self.leader();
            return Err(MembershipError::NotLeader { leader });
        }
        let mut voters = metrics.membership_config.voter_ids();
        if let Some(node) = to.filter(|node| !voters.any(|voter| voter == node.0)) {
            return Err(MembershipError::Invalid(format!(
                "node {node} is not a voter"
            )));
        }
        // Who has been silent for so long cannot take over in time, either.
        let silence = self.options.election_timeout_max * 2;
        match to {
            Some(node) if node == self.options.node || answers(metrics, node.0, silence) => {
                Ok(node)
            }
            Some(node) => Err(MembershipError::SilentSuccessor { node }),
            None => successor(metrics, silence, since).ok_or(MembershipError::NoSuccessor),
        }
    }
}

pub(crate) fn answers(metrics: &Metrics, node: u64, silence: Duration) -> bool {
    let heard = metrics.heartbeat.as_ref();
    let answered = heard.and_then(|all| all.get(&node).copied().flatten());
    answered.is_some_and(|answered| answered.elapsed() < silence)
}

fn successor(metrics: &Metrics, silence: Duration, since: Instant) -> Option<NodeId> {
    let voters = metrics.membership_config.voter_ids();
    let others = voters.filter(|voter| *voter != metrics.id && answers(metrics, *voter, silence));
    let rank = |voter: &u64| (!answers(metrics, *voter, since.age()), lag(metrics, *voter));
    others.min_by_key(rank).map(NodeId)
}
