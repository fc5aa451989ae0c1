//! Read indexes, batched: one question for all who ask meanwhile.
//!
//! A node asks the leader and other voters at once ([`crate::standing`]), and lets the leader confirm its quorum with a
//! heartbeat only when their answers prove nothing: during an election, or when it reaches too few of them.
//!
//! The only voter asks nobody while its log ends at the last read index: every later commit, and every change of voters
//! that could lead to another leader, would be appended there first.

mod batch;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use metadata::ids::{LogIndex, NodeId};
use openraft::LinearizerOption;
use openraft::errors::{LinearizableReadError, RaftError};
use parking_lot::Mutex;
use proto::raft as wire;
use runtime::Age as _;
use tokio::sync::{mpsc, oneshot};
use tonic::Status;

use crate::error::{Obstacle, log_error};
use crate::forward::{Cluster, Leader};
use crate::log_store::LogAdapter;
use crate::network::peers::Lane;
use crate::network::standing_call::StandingCall;
use crate::options::Member;
use crate::quorum::QuorumContact;
use crate::standing::{Answers, Standing};

/// Most callers that one question is for; more wait for the next.
const CALLERS: usize = 4096;
const ROUNDS_AT_ONCE: u32 = 8;

/// How long the leader asks only the voters that responded first, before it asks all again.
const NEAREST_FOR: Duration = Duration::from_secs(1);
/// Added to twice their round trip, after which a heartbeat asks all voters.
const NEAREST_SLACK: Duration = Duration::from_millis(10);

type ReadIndex = Result<LogIndex, Obstacle>;
type Caller = oneshot::Sender<ReadIndex>;

/// Answers read indexes.
pub(crate) struct Reads {
    callers: mpsc::Sender<Caller>,
    cluster: Arc<Cluster>,
    log: LogAdapter,
    committed_alone: Arc<AtomicU64>,
}

impl Reads {
    /// One question may take an election timeout. Must be called within a tokio runtime.
    pub(crate) fn new(cluster: Arc<Cluster>, log: LogAdapter, quorum: Arc<QuorumContact>) -> Reads {
        let (callers, waiting) = mpsc::channel(CALLERS);
        let timeout = quorum.election_timeout;
        let committed_alone = Arc::new(AtomicU64::new(u64::MAX));
        let askers = (0..ROUNDS_AT_ONCE).map(|_| Rounds {
            committed_alone: committed_alone.clone(),
            ..Rounds::new(cluster.clone(), log.clone(), timeout)
        });
        let ask = move |mut rounds: Rounds| {
            let quorum = quorum.clone();
            async move {
                let index = rounds.ask().await;
                quorum.note_read(index.is_ok());
                (index, rounds)
            }
        };
        // A task of its own: a caller may give up while others still wait for the same answer.
        tokio::spawn(batch::run(waiting, askers.collect(), ask));
        Reads {
            callers,
            cluster,
            log,
            committed_alone,
        }
    }

    /// The index that must be applied to see everything acknowledged before this call. One attempt.
    pub(crate) async fn read_index(&self) -> ReadIndex {
        let known = LogIndex(self.committed_alone.load(Ordering::SeqCst));
        if known == self.log.appended() && self.cluster.raft_stopped().is_none() {
            return Ok(known);
        }
        let (caller, answer) = oneshot::channel();
        let asked = self.callers.send(caller).await;
        asked.map_err(|_| Obstacle::ShuttingDown)?;
        answer.await.unwrap_or(Err(Obstacle::ShuttingDown))
    }
}

/// Asks, round after round.
pub(crate) struct Rounds {
    cluster: Arc<Cluster>,
    log: LogAdapter,
    timeout: Duration,
    calls: Mutex<HashMap<NodeId, Arc<tokio::sync::Mutex<StandingCall>>>>,
    nearest: Option<Nearest>,
    /// The last read index that this node gave as the only voter.
    committed_alone: Arc<AtomicU64>,
}

/// The voters that completed the leader's majority.
struct Nearest {
    voters: Vec<NodeId>,
    round_trip: Duration,
    measured: Instant,
}

impl Rounds {
    pub(crate) fn new(cluster: Arc<Cluster>, log: LogAdapter, timeout: Duration) -> Rounds {
        Rounds {
            cluster,
            log,
            timeout,
            calls: Mutex::default(),
            nearest: None,
            committed_alone: Arc::default(),
        }
    }

    async fn ask(&mut self) -> ReadIndex {
        match self.cluster.leader() {
            None => Err(Obstacle::NoLeader),
            Some(leader) if leader.node == self.cluster.node => self.ask_as_leader().await,
            Some(leader) => match self.ask_at_once(&leader).await {
                Ok(None) => self.ask_leader(&leader).await,
                Ok(Some(index)) => Ok(index),
                Err(obstacle) => Err(obstacle),
            },
        }
    }

    async fn ask_as_leader(&mut self) -> ReadIndex {
        let begun = runtime::now();
        let known = self.nearest.take();
        let known = known.filter(|one| one.measured.age() < NEAREST_FOR);
        let mut voters = self.cluster.voters_besides(self.cluster.node);
        voters.retain(|voter| {
            known
                .as_ref()
                .is_none_or(|one| one.voters.contains(&voter.node))
        });
        // Until the round trip is known, the heartbeat must not win every race against it.
        let wait = match &known {
            Some(known) => known.round_trip * 2 + NEAREST_SLACK,
            None => self.timeout / 8,
        };
        let heartbeat = async {
            tokio::time::sleep(wait).await;
            self.ask_quorum().await
        };
        let proven = tokio::select! {
            biased;
            proven = self.ask_voters(&voters) => proven,
            index = heartbeat => return index,
        };
        let Some((index, voters)) = proven else {
            return self.ask_quorum().await;
        };
        self.nearest = known.or(Some(Nearest {
            voters,
            round_trip: begun.age(),
            measured: begun,
        }));
        Ok(index)
    }

    /// The read index and who proved it, if these voters do.
    async fn ask_voters(&self, voters: &[Member]) -> Option<(LogIndex, Vec<NodeId>)> {
        let own = Standing::of(&self.cluster, &self.log).await.ok();
        if let Some(index) = own.as_ref().and_then(Standing::committed_alone) {
            self.committed_alone.store(index.0, Ordering::SeqCst);
        }
        let (mut answers, mut answered) = (Answers::default(), Vec::new());
        answers.add(self.cluster.node, own.filter(Standing::leads)?);
        let mut asked: FuturesUnordered<_> = voters.iter().map(|one| self.standing(one)).collect();
        loop {
            if let Some(index) = answers.read_index() {
                return Some((index, answered));
            }
            if let (node, Ok(standing)) = asked.next().await? {
                answers.add(node, standing);
                answered.push(node);
            }
        }
    }

    /// Asks the leader and the voters that it takes besides, all at the same moment. `None` when their answers prove nothing.
    pub(crate) async fn ask_at_once(&self, leader: &Leader) -> Result<Option<LogIndex>, Obstacle> {
        let begun = runtime::now();
        let mut answers = Answers::default();
        match Standing::of(&self.cluster, &self.log).await {
            Ok(own) => answers.add(self.cluster.node, own),
            Err(error) => tracing::warn!(%error, "failed to read this node's vote"),
        }
        let mut others = self.cluster.voters_besides(leader.node);
        others.push(Member {
            node: leader.node,
            grpc_address: leader.address.clone(),
        });
        let mut asked: FuturesUnordered<_> = others.iter().map(|one| self.standing(one)).collect();
        let mut until = begun + self.timeout;
        let mut has_answered = false;
        loop {
            let answered = tokio::select! {
                answered = asked.next() => answered,
                () = self.cluster.no_longer_leads(leader.node) => return Err(Obstacle::NoLeader),
                () = tokio::time::sleep_until(until.into()) => None,
            };
            let Some((node, standing)) = answered else {
                break;
            };
            let is_leaders = node == leader.node;
            match standing {
                Ok(standing) => {
                    let leads = standing.leads();
                    answers.add(node, standing);
                    if let Some(index) = answers.read_index() {
                        return Ok(Some(index));
                    }
                    if is_leaders && !leads {
                        return Ok(None);
                    }
                }
                Err(_) if is_leaders => return Err(Obstacle::NoLeader),
                Err(_) => {}
            }
            if is_leaders {
                has_answered = true;
                // Those that take much longer are far away or gone, and the leader's own question needs them no less.
                until = until.min(runtime::now() + begun.age());
            }
        }
        match has_answered {
            true => Ok(None),
            false => Err(Obstacle::NoLeader),
        }
    }

    async fn standing(&self, of: &Member) -> (NodeId, Result<Standing, Status>) {
        let call = {
            let mut calls = self.calls.lock();
            if !calls.contains_key(&of.node) {
                calls.retain(|node, _| self.cluster.address_of_member(*node).is_some());
            }
            Arc::clone(calls.entry(of.node).or_default())
        };
        let asked = async {
            let mut call = call.lock().await;
            let answer = call
                .ask(&self.cluster.peers, of.node, &of.grpc_address)
                .await?;
            Standing::from_wire(answer).map_err(|error| Status::internal(error.to_string()))
        };
        (of.node, asked.await)
    }

    async fn ask_quorum(&self) -> ReadIndex {
        // Age zero: a heartbeat sent after this moment must be acknowledged. Leases trust clocks, so none.
        let option =
            LinearizerOption::new(Some(Duration::ZERO), true).with_wait_timeout(self.timeout);
        match self.cluster.raft.get_read_log_id(option).await {
            Ok((read, _)) => Ok(LogIndex(read.index())),
            Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => {
                Err(Obstacle::NoQuorum)
            }
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(_))) => {
                Err(Obstacle::NoLeader)
            }
            Err(RaftError::Fatal(fatal)) => {
                tracing::debug!(error = %log_error(fatal), "failed to get a read index");
                Err(Obstacle::ShuttingDown)
            }
        }
    }

    async fn ask_leader(&self, leader: &Leader) -> ReadIndex {
        use wire::read_index_response::Result as Wire;
        let peers = &self.cluster.peers;
        let mut client = peers
            .client(Lane::Control, leader.node, &leader.address)
            .map_err(|_| Obstacle::NoLeader)?;
        let request = peers.request(leader.node, wire::ReadIndexRequest {});
        let answer = tokio::select! {
            answer = tokio::time::timeout(self.timeout, client.read_index(request)) => answer,
            () = self.cluster.no_longer_leads(leader.node) => return Err(Obstacle::NoLeader),
        };
        match answer {
            Ok(Ok(response)) => match response.into_inner().result {
                Some(Wire::Index(index)) => Ok(LogIndex(index)),
                Some(Wire::NoQuorum(_)) => Err(Obstacle::NoQuorum),
                Some(Wire::NotLeader(_)) | None => Err(Obstacle::NoLeader),
            },
            Ok(Err(_)) | Err(_) => Err(Obstacle::NoLeader),
        }
    }
}
