//! Who leads, how to reach it, and one attempt to propose: here, or by one call to the leader.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use metadata::codec;
use metadata::ids::NodeId;
use metadata::log::LogError;
use metadata::response::Outcome;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ClientWriteError, ForwardReason, RaftError};
use openraft::metrics::RaftServerMetrics;
use proto::raft as wire;
use tonic::Status;

use crate::error::{Obstacle, log_error};
use crate::network::peers::{Lane, Peers, was_not_sent};
use crate::options::Member;
use crate::standing::is_majority;
use crate::types::{EntryBytes, Raft, StoredMembership, TypeConfig};

const SMALL_ENTRY_BYTES: usize = 16 << 10;

/// How one attempt to propose ended.
pub(crate) enum Attempt {
    /// Applied by the leader.
    Done(Outcome),
    /// Certainly not proposed.
    NotProposed(Obstacle),
    /// Perhaps proposed. Only the same request id may be sent again.
    Unknown,
    /// There is no point in trying again.
    Stopped(LogError),
}

/// The node that leads, as this node knows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Leader {
    pub(crate) node: NodeId,
    pub(crate) address: String,
}

/// This node's seat in the cluster: Raft, and the way to the others.
pub(crate) struct Cluster {
    pub(crate) node: NodeId,
    pub(crate) raft: Raft,
    pub(crate) peers: Arc<Peers>,
}

impl Cluster {
    pub(crate) fn is_leader(&self) -> bool {
        self.raft.is_leader()
    }

    pub(crate) fn leader(&self) -> Option<Leader> {
        let receiver = self.raft.server_metrics();
        let metrics = receiver.borrow_watched();
        let node = metrics.current_leader?;
        Some(Leader {
            node: NodeId(node),
            address: self.address(&metrics.membership_config, node)?,
        })
    }

    /// Where this node reaches a member; `None` for a node that is none.
    pub(crate) fn address_of_member(&self, node: NodeId) -> Option<String> {
        let receiver = self.raft.server_metrics();
        let metrics = receiver.borrow_watched();
        let membership = &metrics.membership_config;
        membership.get_node(&node.0)?;
        self.address(membership, node.0)
    }

    fn address(&self, membership: &StoredMembership, node: u64) -> Option<String> {
        let known = membership.get_node(&node);
        let known = known.map(|node| node.grpc_address.as_str());
        self.peers.address(node, known)
    }

    /// Whose votes it takes besides those of this node and `leader` to be a majority: of every other voter, or of nobody.
    pub(crate) fn voters_besides(&self, leader: NodeId) -> Vec<Member> {
        let receiver = self.raft.server_metrics();
        let metrics = receiver.borrow_watched();
        let voters = metrics.membership_config.membership().get_joint_config();
        let is_here = |voter| voter == self.node.0 || voter == leader.0;
        if is_majority(voters, is_here) {
            return Vec::new();
        }
        let others: BTreeSet<u64> = voters.iter().flatten().copied().collect();
        let others = others.into_iter().filter(|voter| !is_here(*voter));
        let member = |voter| {
            Some(Member {
                node: NodeId(voter),
                grpc_address: self.address(&metrics.membership_config, voter)?,
            })
        };
        others.filter_map(member).collect()
    }

    /// Waits until something changed in who leads, at most `longest`. A new leader also refuses writes until
    /// its first quorum has answered, which is not seen here: hence callers keep `longest` short.
    pub(crate) async fn leader_may_have_changed(&self, longest: Duration) {
        // A stopped Raft still names its last leader. Returning at once would make the caller spin.
        if let Ok(false) = tokio::time::timeout(longest, self.roles_changed()).await {
            tokio::time::sleep(longest).await;
        }
    }

    /// Completes when the vote, the leader or the membership differs from that at this call; with false if Raft has stopped.
    /// The metrics themselves change with every heartbeat.
    pub(crate) fn roles_changed(&self) -> impl Future<Output = bool> + use<> {
        let roles = |now: &RaftServerMetrics<TypeConfig>| {
            let memberships = [&now.membership_config, &now.committed_membership_config];
            let memberships = memberships.map(|stored| *stored.log_id());
            (now.vote, now.state, now.current_leader, memberships)
        };
        let mut metrics = self.raft.server_metrics();
        let before = roles(&metrics.borrow_and_update());
        async move {
            while metrics.changed().await.is_ok() {
                if roles(&metrics.borrow_and_update()) != before {
                    return true;
                }
            }
            false
        }
    }

    /// Completes when Raft has stopped by itself.
    pub(crate) async fn failed(&self) -> LogError {
        loop {
            let changed = self.roles_changed();
            match self.raft_stopped() {
                Some(LogError::ShuttingDown) => std::future::pending::<()>().await,
                Some(error) => return error,
                None => {}
            }
            if !changed.await && self.raft_stopped().is_none() {
                return LogError::Fatal("raft stopped".into());
            }
        }
    }

    /// Completes when this node knows another leader than `node`.
    pub(crate) async fn no_longer_leads(&self, node: NodeId) {
        let mut metrics = self.raft.server_metrics();
        loop {
            let leader = metrics.borrow_and_update().current_leader;
            if leader.is_some_and(|leader| leader != node.0) || metrics.changed().await.is_err() {
                return;
            }
        }
    }

    /// Proposes on this node, if it leads.
    pub(crate) async fn propose_here(&self, entry: Bytes, deadline: Instant) -> Attempt {
        if let Some(error) = self.raft_stopped() {
            return Attempt::Stopped(error);
        }
        let write = self.raft.client_write(EntryBytes(entry));
        match tokio::time::timeout_at(deadline.into(), write).await {
            Err(_) => Attempt::Unknown,
            Ok(Ok(written)) => match written.data.0 {
                Some(outcome) => Attempt::Done(outcome),
                None => Attempt::Stopped(LogError::Fatal(
                    "a command was applied without an outcome".into(),
                )),
            },
            // Raft stopped with the entry perhaps in its log and in those of others, who may still commit it.
            Ok(Err(RaftError::Fatal(fatal))) => {
                tracing::debug!(error = %log_error(fatal), "raft stopped during a proposal");
                Attempt::Unknown
            }
            Ok(Err(RaftError::APIError(ClientWriteError::ForwardToLeader(forward)))) => {
                Attempt::NotProposed(match forward.reason {
                    ForwardReason::LeaseExpired => Obstacle::NoQuorum,
                    ForwardReason::NotLeader | ForwardReason::LeadershipTransfer => {
                        Obstacle::NoLeader
                    }
                })
            }
            // The leader was deposed with the entry in its log: the next leader may or may not have it.
            Ok(Err(RaftError::APIError(ClientWriteError::LogEntryDiscarded(_)))) => {
                Attempt::Unknown
            }
            Ok(Err(RaftError::APIError(
                error @ (ClientWriteError::ChangeMembershipError(_)
                | ClientWriteError::PreconditionFailed(_)),
            ))) => Attempt::Stopped(LogError::Fatal(error.to_string())),
        }
    }

    /// Proposes on the leader, by one call.
    pub(crate) async fn propose_at(
        &self,
        leader: &Leader,
        entry: Bytes,
        deadline: Instant,
    ) -> Attempt {
        let remaining = deadline.saturating_duration_since(runtime::now());
        let timeout_ms = u64::try_from(remaining.as_millis()).unwrap_or(u64::MAX);
        // An edge keeps no connection for proposals, and most are too small to delay its reads.
        let shares_lane = self.peers.is_edge(self.node) && entry.len() <= SMALL_ENTRY_BYTES;
        let lane = if shares_lane {
            Lane::Control
        } else {
            Lane::Proposals
        };
        let client = self.peers.client(lane, leader.node, &leader.address);
        let mut client = match client {
            Ok(client) => client,
            Err(_) => return Attempt::NotProposed(Obstacle::NoLeader),
        };
        let request = self
            .peers
            .request(leader.node, wire::ForwardRequest { entry, timeout_ms });
        tokio::select! {
            answer = client.forward(request) => match answer {
                Ok(response) => forwarded(response.into_inner()),
                Err(status) => refused(&status),
            },
            // A stopped leader answers nothing. The next one may be asked, because the request id stays.
            () = self.no_longer_leads(leader.node) => Attempt::Unknown,
            () = tokio::time::sleep_until(deadline.into()) => Attempt::Unknown,
        }
    }

    /// Proposes wherever the leader is.
    pub(crate) async fn propose(&self, entry: Bytes, deadline: Instant) -> Attempt {
        match self.leader() {
            None => match self.raft_stopped() {
                Some(error) => Attempt::Stopped(error),
                None => Attempt::NotProposed(Obstacle::NoLeader),
            },
            Some(leader) if leader.node == self.node => self.propose_here(entry, deadline).await,
            Some(leader) => self.propose_at(&leader, entry, deadline).await,
        }
    }

    /// Why Raft no longer runs on this node, if so.
    pub(crate) fn raft_stopped(&self) -> Option<LogError> {
        let receiver = self.raft.metrics();
        let metrics = receiver.borrow_watched();
        metrics.running_state.clone().err().map(log_error)
    }
}

fn forwarded(response: wire::ForwardResponse) -> Attempt {
    use wire::forward_response::Result as Wire;
    match response.result {
        Some(Wire::Outcome(outcome)) => match codec::decode_outcome(outcome) {
            Ok(outcome) => Attempt::Done(outcome),
            Err(error) => {
                tracing::error!(%error, "failed to decode the leader's response");
                Attempt::Unknown
            }
        },
        Some(Wire::NotLeader(_)) => Attempt::NotProposed(Obstacle::NoLeader),
        Some(Wire::NoQuorum(_)) => Attempt::NotProposed(Obstacle::NoQuorum),
        Some(Wire::Unknown(_)) | None => Attempt::Unknown,
    }
}

fn refused(status: &Status) -> Attempt {
    match status.code() {
        _ if was_not_sent(status) => Attempt::NotProposed(Obstacle::NoLeader),
        // Answered by the checks of the front and the service, before the proposal.
        tonic::Code::FailedPrecondition
        | tonic::Code::PermissionDenied
        | tonic::Code::Unauthenticated => Attempt::NotProposed(Obstacle::NoLeader),
        tonic::Code::InvalidArgument => {
            Attempt::Stopped(LogError::Fatal(status.message().to_owned()))
        }
        _ => Attempt::Unknown,
    }
}
