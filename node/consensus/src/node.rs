//! One node of the cluster: the replicated log as services see it.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use bytes::Bytes;
use metadata::codec;
use metadata::command::Command;
use metadata::entry::{Entry, attributed};
use metadata::ids::{LogIndex, NodeId, RequestId, Timestamp};
use metadata::log::{Archive, LogError, MetadataLog, QuorumLoss};
use metadata::mutant::Mutant;
use metadata::response::{Outcome, Rejection, Response};
use metadata::set_tags::SetTag;
use metadata::view::{MetadataView, ViewError};
use runtime::Shutdown;
use storage::log::LogStore;
use storage::state::StateStore;
use tokio::sync::{Semaphore, watch};

use crate::barrier::Reads;
use crate::divergence::History;
use crate::error::{Obstacle, StartError};
use crate::forward::{Attempt, Cluster};
use crate::log_store::LogAdapter;
use crate::network::client::Network;
use crate::old_copy::Ballot;
use crate::options::{MAX_ENTRY_BYTES, RaftOptions};
use crate::quorum::QuorumContact;
use crate::recent_tags::RecentTags;
use crate::snapshot::incoming::{self, Incoming};
use crate::snapshot::outgoing::Outgoing;
use crate::startup::{known_peers, start_raft};
use crate::state_machine::StateMachine;

/// How soon a refused attempt is repeated when nothing is seen to change. A new leader refuses writes until
/// its first quorum has answered, a few milliseconds after it became leader.
const RETRY: Duration = Duration::from_millis(20);
/// The longest pause after attempts that may have been proposed: each repetition is one more entry in the log.
const LONGEST_RETRY: Duration = Duration::from_millis(320);

/// While other nodes receive the state the log may get so many times as long as otherwise.
pub(crate) const LONG_LOG: u64 = 10;

/// A node of the cluster. Implements [`MetadataLog`].
///
/// Life: [`RaftNode::open`], mount [`crate::service`], [`RaftNode::join`], serve, [`RaftNode::shutdown`].
pub struct RaftNode {
    pub(crate) options: RaftOptions,
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) reads: Reads,
    pub(crate) state: Arc<dyn StateStore>,
    pub(crate) log: LogAdapter,
    /// Held while a state is received. What came of one whose transfer broke waits here for the rest.
    pub(crate) receiving: Arc<tokio::sync::Mutex<Option<Incoming>>>,
    /// How much came of a state that is on its way, or being installed.
    pub(crate) received_bytes: AtomicU64,
    /// What other nodes get.
    pub(crate) outgoing: Arc<Outgoing>,
    /// Held while the membership changes.
    pub(crate) changing_membership: tokio::sync::Mutex<()>,
    /// The duties of this node.
    pub(crate) tasks: Shutdown,
    applied: watch::Receiver<LogIndex>,
    recent_tags: RecentTags,
    pub(crate) history: History,
    pub(crate) applying: crate::stall::Applying,
    pub(crate) strangers: crate::strangers::Strangers,
    joined: AtomicBool,
    /// Set when a peer knows this node with another disk.
    pub(crate) disk_refused: watch::Sender<bool>,
    /// A leader found everything in the log that this node had acknowledged to it.
    pub(crate) log_confirmed: AtomicBool,
    pub(crate) progress: parking_lot::Mutex<crate::catch_up::Progress>,
    /// Set once this node is about to form a cluster by itself.
    pub(crate) bootstraps: AtomicBool,
    /// Set when another cluster knows this node with another disk.
    pub(crate) claimed: AtomicBool,
    /// Set when a peer says that this node was removed.
    pub(crate) removed: AtomicBool,
    /// Set once the state has had this node's record.
    pub(crate) registered: AtomicBool,
    /// Set while this node cannot do with blobs what it is configured to do.
    pub(crate) duty_obstructed: AtomicBool,
    /// Set while the voters' settings keep this leader from lowering the copy counts.
    pub(crate) copies_disputed: AtomicBool,
    pub(crate) quorum: Arc<QuorumContact>,
    pub(crate) archive: OnceLock<Weak<dyn Archive>>,
    pub(crate) held_back: AtomicBool,
    pub(crate) ballot: parking_lot::Mutex<Ballot>,
    in_flight: Semaphore,
    boot: u64,
    sequence: AtomicU64,
}

impl RaftNode {
    /// Opens the node over its stores. It votes and follows only after [`RaftNode::join`].
    ///
    /// # Errors
    /// Impossible options, a failed store, or a state that knows this node with another disk.
    pub async fn open(
        options: RaftOptions,
        log: Arc<dyn LogStore>,
        state: Arc<dyn StateStore>,
    ) -> Result<Arc<RaftNode>, StartError> {
        let config = options.raft_config().validate();
        let config = config.map_err(|error| StartError::Options(error.to_string()))?;
        incoming::prepare_directory(&options.snapshot_directory)?;
        let peers = known_peers(&options, &*state)?;
        let log = LogAdapter::new(log, state.clone(), options.log_max_bytes);
        log.check_covered_by_state()?;
        log.count_entries()?;
        let long_log = options.snapshot_after_entries * LONG_LOG;
        let outgoing = Outgoing::new(state.clone(), options.snapshot_resume, long_log);
        let outgoing = Arc::new(outgoing);
        let machine = StateMachine::new(state.clone(), log.clone(), outgoing.clone(), &options)
            .map_err(|error| StartError::Raft(error.to_string()))?;
        let (applied, recent_tags) = (machine.watch_applied(), machine.recent_tags());
        let (history, applying) = (machine.history.clone(), machine.applying.clone());
        let quorum = Arc::new(QuorumContact::new(options.election_timeout_max));
        let network = Network {
            history: history.clone(),
            control_timeout: options.election_timeout_min,
            quorum: quorum.clone(),
            peers: peers.clone(),
            outgoing: outgoing.clone(),
        };
        let raft = start_raft(options.node, config, network, log.clone(), machine).await?;
        quorum.watch(&raft);
        outgoing.take_up(log.purged()?);
        let cluster = Arc::new(Cluster {
            node: options.node,
            raft,
            peers,
        });
        Ok(Arc::new(RaftNode {
            reads: Reads::new(cluster.clone(), log.clone(), quorum.clone()),
            progress: crate::catch_up::Progress::new(&options.profile),
            in_flight: Semaphore::new(kibibytes(options.proposals_in_flight_bytes) as usize),
            tasks: options.work.sibling(),
            ballot: Ballot::at_start(options.is_old_copy).into(),
            options,
            cluster,
            state,
            log,
            receiving: Arc::default(),
            received_bytes: AtomicU64::new(0),
            outgoing,
            changing_membership: tokio::sync::Mutex::new(()),
            applied,
            recent_tags,
            history,
            applying,
            strangers: Default::default(),
            joined: AtomicBool::new(false),
            disk_refused: watch::Sender::new(false),
            log_confirmed: AtomicBool::new(false),
            bootstraps: AtomicBool::new(false),
            claimed: AtomicBool::new(false),
            removed: AtomicBool::new(false),
            registered: AtomicBool::new(false),
            duty_obstructed: AtomicBool::new(false),
            copies_disputed: AtomicBool::new(false),
            quorum,
            boot: rand::random(),
            archive: OnceLock::new(),
            held_back: AtomicBool::new(false),
            sequence: AtomicU64::new(0),
        }))
    }

    /// Hands leadership over, stops Raft and makes the state durable. Proposals afterwards fail with
    /// [`LogError::ShuttingDown`].
    ///
    /// # Errors
    /// The state could not be flushed. Leadership that could not be handed over in time is no error: the
    /// others elect a leader when they miss this one.
    pub async fn shutdown(&self, deadline: Instant) -> Result<(), StartError> {
        let remaining = deadline.saturating_duration_since(runtime::now());
        if let Err(late) = self.tasks.close_and_wait(remaining / 4).await {
            tracing::warn!(%late, "background tasks still running");
        }
        self.hand_over(runtime::now() + remaining / 2).await;
        if let Err(error) = self.cluster.raft.shutdown().await {
            tracing::warn!(%error, "failed to shut down raft gracefully");
        }
        self.cluster.peers.stopped.cancel();
        self.outgoing.leave();
        let state = self.state.clone();
        crate::log_store::blocking(move || state.flush())
            .await
            .map_err(|error| StartError::Raft(error.to_string()))
    }

    /// Completes when this node must not go on: a store failed, an entry could not be applied, or the cluster
    /// knows the node with another disk. The process must then end (invariant I7: it comes up again from what is durable). Never completes after
    /// [`RaftNode::shutdown`].
    pub async fn failed(&self) -> LogError {
        tokio::select! {
            error = self.cluster.failed() => error,
            () = self.disk_was_refused() => LogError::Fatal(self.disk_replaced().to_string()),
        }
    }

    pub(crate) fn has_joined(&self) -> bool {
        self.joined.load(Ordering::Acquire)
    }

    pub(crate) fn set_joined(&self) {
        self.joined.store(true, Ordering::Release);
    }

    pub(crate) fn watch_applied(&self) -> watch::Receiver<LogIndex> {
        self.applied.clone()
    }

    pub(crate) fn applied(&self) -> LogIndex {
        *self.applied.borrow()
    }

    fn entry(&self, command: Command, subject: &str) -> Entry {
        let sequence = self.sequence.fetch_add(1, Ordering::Relaxed) + 1;
        Entry {
            proposed_at: Timestamp(self.tasks.clock().unix_ms()),
            subject: attributed(subject, runtime::RequestScope::current_operator()),
            request: Some(RequestId {
                node: self.options.node,
                boot: self.boot,
                sequence,
            }),
            command,
        }
    }

    pub(crate) async fn propose_command(
        &self,
        command: Command,
        subject: &str,
        deadline: Instant,
    ) -> Result<Outcome, LogError> {
        if runtime::DryRun::is_active() {
            return Err(LogError::DryRun);
        }
        if self.tasks.is_closing() {
            return Err(LogError::ShuttingDown);
        }
        if self.is_claimed_elsewhere() || self.history.has_diverged() {
            return Err(LogError::NoLeader);
        }
        self.wait_in_force(command.feature_level(), deadline)
            .await?;
        let mut entry = self.entry(command, subject);
        let encoded = codec::encode_entry(&entry);
        if encoded.len() > MAX_ENTRY_BYTES {
            // An entry that fits no message would stop replication for ever: it must not enter the log.
            let response = Response::Rejected(Rejection::OutOfBounds);
            return Ok(Outcome {
                index: self.applied(),
                response,
            });
        }
        let _wait = runtime::Awaited::Commit.begin();
        let permits = kibibytes(encoded.len().min(self.options.proposals_in_flight_bytes));
        let turn =
            tokio::time::timeout_at(deadline.into(), self.in_flight.acquire_many(permits)).await;
        let _turn = turn
            .map_err(|_| LogError::QuorumLost)?
            .map_err(|_| LogError::ShuttingDown)?;
        let proposal = crate::observe::Proposal::start();
        let outcome = self.propose_entry(proposal.mark(encoded), deadline).await;
        proposal.finish(&outcome);
        let outcome = outcome?;
        if outcome.response != Response::Rejected(Rejection::RequestTooOld) {
            return Ok(outcome);
        }
        // Sent once and overtaken by more requests than are remembered: certainly not applied, so a new id
        // is as good as the first one.
        entry.request = self.entry(entry.command.clone(), subject).request;
        self.propose_entry(codec::encode_entry(&entry), deadline)
            .await
    }

    /// Sends one encoded entry until it is answered. After an ambiguous error the very same bytes are sent
    /// again: their request id makes them apply once (protocols.md 3.4).
    pub(crate) async fn propose_entry(
        &self,
        entry: Bytes,
        deadline: Instant,
    ) -> Result<Outcome, LogError> {
        let mut is_ambiguous = false;
        let mut pause = RETRY;
        loop {
            let obstacle = match self.cluster.propose(entry.clone(), deadline).await {
                Attempt::Done(Outcome {
                    response: Response::Rejected(Rejection::RequestTooOld),
                    ..
                }) if is_ambiguous => {
                    // An earlier attempt may have been applied; its answer is forgotten.
                    return Err(LogError::OutcomeUnknown);
                }
                Attempt::Done(outcome) => return self.applied_here(outcome, deadline).await,
                Attempt::Stopped(_) if is_ambiguous => return Err(LogError::OutcomeUnknown),
                Attempt::Stopped(error) => return Err(error),
                Attempt::NotProposed(obstacle) => obstacle,
                Attempt::Unknown => {
                    pause = LONGEST_RETRY.min(pause * 2);
                    is_ambiguous = true;
                    Obstacle::NoLeader
                }
            };
            if !self.retry_before(deadline, pause).await {
                return Err(if is_ambiguous {
                    LogError::OutcomeUnknown
                } else {
                    obstacle.into()
                });
            }
        }
    }

    /// The command is applied by the leader. Not seeing it here in time must not look like a refusal.
    async fn applied_here(&self, outcome: Outcome, deadline: Instant) -> Result<Outcome, LogError> {
        match self.wait_applied(outcome.index, deadline).await {
            Ok(()) => Ok(outcome),
            Err(_) => Err(LogError::OutcomeUnknown),
        }
    }

    /// Waits for `pause`, or until who leads changes. False when the deadline has passed.
    async fn retry_before(&self, deadline: Instant, pause: Duration) -> bool {
        let remaining = deadline.saturating_duration_since(runtime::now());
        if remaining.is_zero() {
            return false;
        }
        self.cluster
            .leader_may_have_changed(remaining.min(pause))
            .await;
        runtime::now() < deadline
    }
}

/// Permits count KiB, so that they fit 32 bits.
fn kibibytes(bytes: usize) -> u32 {
    u32::try_from(bytes.div_ceil(1024)).unwrap_or(u32::MAX)
}

#[async_trait]
impl MetadataLog for RaftNode {
    async fn propose(
        &self,
        command: Command,
        subject: &str,
        deadline: Instant,
    ) -> Result<Outcome, LogError> {
        self.propose_archived(command, subject, deadline).await
    }

    fn ownership(&self) -> metadata::log::Ownership {
        self.archive_ownership()
    }

    async fn await_archived(&self, index: LogIndex, deadline: Instant) -> Result<(), LogError> {
        self.confirm_archived(index, deadline).await
    }

    async fn barrier(&self, deadline: Instant) -> Result<LogIndex, LogError> {
        if Mutant::SkippedBarrier.is_on() && !self.is_leader() {
            return Ok(self.applied());
        }
        let _wait = runtime::Awaited::Peer.begin();
        loop {
            if self.is_claimed_elsewhere() {
                return Err(LogError::NoLeader);
            }
            let applied = self.applied();
            let asked = tokio::time::timeout_at(deadline.into(), self.reads.read_index()).await;
            let obstacle = match asked {
                // A reverted leader has committed less than this node had applied. Its next entry proves the divergence.
                Ok(Ok(index)) if index < applied => Obstacle::NoLeader,
                Ok(Ok(index)) => {
                    self.note_read(index);
                    self.wait_applied(index, deadline).await?;
                    if self.history.has_diverged() {
                        return Err(LogError::NoLeader);
                    }
                    return Ok(index);
                }
                Ok(Err(Obstacle::ShuttingDown)) => return Err(LogError::ShuttingDown),
                Ok(Err(obstacle)) => obstacle,
                Err(_) => return Err(LogError::QuorumLost),
            };
            if !self.retry_before(deadline, RETRY).await {
                return Err(obstacle.into());
            }
        }
    }

    async fn wait_applied(&self, index: LogIndex, deadline: Instant) -> Result<(), LogError> {
        let mut applied = self.applied.clone();
        let waited = tokio::time::timeout_at(
            deadline.into(),
            applied.wait_for(|applied| *applied >= index),
        );
        match waited.await {
            Ok(Ok(_)) => Ok(()),
            // The state machine is gone: Raft stopped.
            Ok(Err(_)) => Err(self
                .cluster
                .raft_stopped()
                .unwrap_or(LogError::ShuttingDown)),
            Err(_) => Err(LogError::Lagging),
        }
    }

    async fn require_level(&self, needed: u32, deadline: Instant) -> Result<(), LogError> {
        self.wait_in_force(needed, deadline).await
    }

    fn read(
        &self,
        reader: &mut dyn FnMut(&dyn MetadataView) -> Result<(), ViewError>,
    ) -> Result<(), ViewError> {
        self.state.read(reader)
    }

    fn node_id(&self) -> NodeId {
        self.options.node
    }

    fn is_leader(&self) -> bool {
        self.cluster.is_leader()
    }

    fn known_leader(&self) -> Option<NodeId> {
        self.leader()
    }

    fn known_voters(&self) -> Vec<NodeId> {
        self.cluster.raft.voter_ids().map(NodeId).collect()
    }

    fn sole_voter(&self) -> Option<NodeId> {
        let mut voters = self.cluster.raft.voter_ids();
        voters
            .next()
            .filter(|_| voters.next().is_none())
            .map(NodeId)
    }

    async fn quorum_lost(&self, loss: QuorumLoss) {
        self.quorum.lost(loss).await;
    }

    fn has_quorum(&self) -> bool {
        self.quorum.has_quorum()
    }

    fn behind(&self) -> Option<metadata::log::Behind> {
        self.how_far_behind()
    }

    fn committed(&self) -> Option<LogIndex> {
        self.known_committed()
    }

    fn tags_set_since(&self, after: LogIndex) -> Option<Vec<SetTag>> {
        self.recent_tags.since(after)
    }

    fn may_answer_alone(&self) -> bool {
        self.is_registered()
            && !(self.is_claimed_elsewhere() || self.is_removed() || self.history.has_diverged())
    }

    fn silence(&self, node: NodeId) -> Option<Duration> {
        RaftNode::silence_of(self, node)
    }
}

#[cfg(test)]
impl RaftNode {
    /// Applies a request that is as far ahead of this node's next one as answers are remembered.
    pub(crate) async fn overtake_next_request(&self, entry: impl Fn(Option<RequestId>) -> Bytes) {
        let sequence =
            self.sequence.load(Ordering::Relaxed) + 1 + metadata::apply::ANSWERS_PER_SESSION;
        let request = RequestId {
            node: self.options.node,
            boot: self.boot,
            sequence,
        };
        let entry = entry(Some(request));
        let outcome = self.propose_entry(entry, crate::tests::soon()).await;
        assert!(outcome.is_ok(), "{outcome:?}");
    }
}
