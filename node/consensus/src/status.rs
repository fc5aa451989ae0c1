//! What an operator and a load balancer want to know.

use std::sync::atomic::Ordering;
use std::time::Duration;

use metadata::ids::{LogIndex, NodeId};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{Instant, ServerState};

use crate::membership::lag;
use crate::node::RaftNode;
use crate::types::Metrics;

/// Raft role of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Receives the log, has no vote.
    Learner,
    /// Follows a leader or waits for one.
    Follower,
    /// Stands for election.
    Candidate,
    /// Leads.
    Leader,
    /// Stopped.
    Stopped,
}

/// The cluster as one node sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// This node.
    pub node: NodeId,
    /// Who leads.
    pub leader: Option<NodeId>,
    /// This node's role.
    pub role: Role,
    /// Raft term.
    pub term: u64,
    /// Last entry in this node's log.
    pub last_log_index: Option<LogIndex>,
    /// The term of that entry; 0 without one.
    pub last_log_term: u64,
    /// Who made it. One term may have several leaders, with rising numbers.
    pub last_log_leader: Option<NodeId>,
    /// Last entry known to be committed.
    pub committed: Option<LogIndex>,
    /// Last entry applied here.
    pub applied: LogIndex,
    /// How much came of a state that another node sends, or that is being installed; 0 otherwise.
    pub received_bytes: u64,
    /// The members.
    pub members: Vec<MemberStatus>,
    /// Whether a quorum responded within two election timeouts, to this node or to its leader.
    pub has_quorum: bool,
    /// The voters: two sets during a membership change, and a quorum needs a majority of each.
    pub voter_sets: Vec<Vec<NodeId>>,
}

impl Status {
    /// The index to report as committed. After a start or an election none is known yet, but whatever is applied was committed.
    pub fn committed_index(&self) -> u64 {
        self.committed
            .map_or(0, |index| index.0)
            .max(self.applied.0)
    }
}

/// One member as one node sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberStatus {
    /// Which node.
    pub node: NodeId,
    /// Its gRPC address.
    pub grpc_address: String,
    /// Whether it has a vote.
    pub is_voter: bool,
    /// Last entry it has for certain; only the leader knows, and of itself everybody.
    pub matched: Option<LogIndex>,
    /// Entries it lacks; known where `matched` is.
    pub lag_entries: Option<u64>,
    /// Milliseconds since it answered the leader; only the leader knows.
    pub last_contact_ms: Option<u64>,
}

impl RaftNode {
    /// The cluster as this node sees it.
    pub fn status(&self) -> Status {
        let metrics = self.metrics();
        let last = self.cluster.raft.data_metrics().borrow_watched().last_log;
        let voter_sets = metrics.membership_config.membership().get_joint_config();
        Status {
            node: self.options.node,
            leader: metrics.current_leader.map(NodeId),
            role: role(metrics.state),
            term: metrics.current_term,
            last_log_index: metrics.last_log_index.map(LogIndex),
            last_log_term: last.map_or(0, |id| id.leader_id.term),
            last_log_leader: last.map(|id| NodeId(id.leader_id.node_id)),
            committed: metrics.cluster_committed.map(|id| LogIndex(id.index)),
            applied: self.applied(),
            received_bytes: self.received_bytes.load(Ordering::Relaxed),
            members: self.members(&metrics),
            has_quorum: self.quorum.has_quorum(),
            voter_sets: voter_sets
                .iter()
                .map(|set| set.iter().copied().map(NodeId).collect())
                .collect(),
        }
    }

    /// Whether this node can serve: it knows a leader, had contact with a quorum within two
    /// election timeouts, has applied nearly everything that is committed, and its disk answers.
    pub fn is_ready(&self) -> bool {
        let metrics = self.metrics();
        if metrics.current_leader.is_none()
            || metrics.running_state.is_err()
            || self.is_claimed_elsewhere()
            || self.disk_hangs()
        {
            return false;
        }
        let committed = metrics.cluster_committed.map_or(0, |id| id.index);
        let lag_entries = committed.saturating_sub(self.applied().0);
        self.quorum.has_quorum()
            && lag_entries <= self.options.ready_lag_entries
            && metrics.cluster_committed.is_some()
    }

    /// Whether no leader has reached this node since its start, although the cluster may have one.
    pub fn awaits_leader(&self) -> bool {
        self.quorum.is_awaited()
    }

    /// On the leader: how long ago a member answered it, as of its last answer.
    pub(crate) fn silence_of(&self, node: NodeId) -> Option<Duration> {
        let metrics = self.cluster.raft.metrics();
        let answered = metrics
            .borrow_watched()
            .heartbeat
            .as_ref()?
            .get(&node.0)
            .copied()?;
        answered.map(|answered| answered.elapsed())
    }

    /// The last entry that this node knows a quorum to have.
    pub(crate) fn known_committed(&self) -> Option<LogIndex> {
        let metrics = self.cluster.raft.metrics();
        let committed = metrics.borrow_watched().cluster_committed;
        committed.map(|id| LogIndex(id.index))
    }

    fn metrics(&self) -> Metrics {
        // Cloned at once: holding the borrow would block Raft.
        self.cluster.raft.metrics().borrow_watched().clone()
    }

    fn members(&self, metrics: &Metrics) -> Vec<MemberStatus> {
        let membership = &metrics.membership_config;
        let voters: Vec<u64> = membership.voter_ids().collect();
        let member = |(node, address): (&u64, &crate::types::NodeAddress)| {
            let is_here = *node == metrics.id;
            let matched = match is_here {
                true => metrics.last_log_index,
                false => {
                    let replication = metrics.replication.as_ref();
                    replication
                        .and_then(|all| all.get(node).copied().flatten())
                        .map(|id| id.index)
                }
            };
            let answered = metrics
                .heartbeat
                .as_ref()
                .and_then(|all| all.get(node).copied().flatten());
            MemberStatus {
                node: NodeId(*node),
                grpc_address: self
                    .cluster
                    .peers
                    .address(*node, Some(&address.grpc_address))
                    .unwrap_or_default(),
                is_voter: voters.contains(node),
                matched: matched.map(LogIndex),
                lag_entries: if is_here {
                    Some(0)
                } else {
                    lag(metrics, *node)
                },
                last_contact_ms: answered.filter(|_| !is_here).map(|answered| {
                    u64::try_from(answered.elapsed().as_millis()).unwrap_or(u64::MAX)
                }),
            }
        };
        membership.nodes().map(member).collect()
    }
}

fn role(state: ServerState) -> Role {
    match state {
        ServerState::Learner => Role::Learner,
        ServerState::Follower => Role::Follower,
        ServerState::Candidate => Role::Candidate,
        ServerState::Leader => Role::Leader,
        ServerState::Shutdown => Role::Stopped,
    }
}
