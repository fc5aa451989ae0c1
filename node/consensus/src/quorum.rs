//! Tracks whether this node is in contact with a quorum.
//!
//! Receiving messages from the leader is not enough, since the leader may have lost its quorum. Every append request
//! therefore says how long ago a quorum last acknowledged the leader.

use std::sync::OnceLock;
use std::time::{Duration, Instant};

use metadata::ids::NodeId;
use metadata::log::QuorumLoss;
use openraft::Instant as _;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::type_config::alias::WatchReceiverOf;
use parking_lot::Mutex;
use runtime::Age as _;

use crate::types::{Metrics, Raft, TypeConfig};

/// Tracks when this node last had evidence that a quorum is reachable.
pub(crate) struct QuorumContact {
    pub(crate) election_timeout: Duration,
    started: Instant,
    last: Mutex<Option<Instant>>,
    /// The last time that a peer reported being in contact with a quorum.
    reported: Mutex<Option<Instant>>,
    /// The start and the end of the current series of failed read index requests. A failure only counts if the leader's
    /// messages were still arriving at the time.
    failed_reads: Mutex<Option<(Instant, Instant)>>,
    /// Raft's metrics. They are set later, because Raft's network layer needs this struct before Raft can be created.
    metrics: OnceLock<WatchReceiverOf<TypeConfig, Metrics>>,
}

impl QuorumContact {
    pub(crate) fn new(election_timeout: Duration) -> QuorumContact {
        QuorumContact {
            election_timeout,
            started: runtime::now(),
            last: Mutex::default(),
            reported: Mutex::default(),
            failed_reads: Mutex::default(),
            metrics: OnceLock::new(),
        }
    }

    pub(crate) fn watch(&self, raft: &Raft) {
        self.metrics.get_or_init(|| raft.metrics());
    }

    /// Returns true if `node` is a voter in the newest membership in this node's log.
    pub(crate) fn is_voter(&self, node: NodeId) -> bool {
        self.metrics.get().is_some_and(|metrics| {
            let metrics = metrics.borrow_watched();
            metrics
                .membership_config
                .voter_ids()
                .any(|voter| voter == node.0)
        })
    }

    /// Records that a quorum responded `age` ago, unless `age` is `None`. Returns the latest time at which a quorum is
    /// known to have responded.
    pub(crate) fn note(&self, age: Option<Duration>) -> Option<Instant> {
        let mut last = self.last.lock();
        *last = (*last).max(age.and_then(|age| runtime::now().checked_sub(age)));
        *last
    }

    /// Returns how long ago a quorum last acknowledged this node as the leader, or `None` if it is not the leader.
    pub(crate) fn acknowledged(&self) -> Option<Duration> {
        let metrics = self.metrics.get()?.borrow_watched();
        if !metrics.state.is_leader() {
            return None;
        }
        // A single voter is its own quorum.
        if metrics.membership_config.voter_ids().count() == 1 {
            return Some(Duration::ZERO);
        }
        metrics.last_quorum_acked.map(|acked| acked.elapsed())
    }

    /// Sends a heartbeat, and waits until a quorum acknowledges it or this node loses leadership. This is needed
    /// because openraft refuses writes once the last acknowledged message is older than the election timeout.
    pub(crate) async fn renew_lease(&self, raft: &Raft) {
        let asked = runtime::now();
        let is_fresh = |age| age <= asked.age().min(self.election_timeout);
        let mut metrics = raft.metrics();
        // This fails only if Raft has stopped, in which case the loop below ends too.
        let _ = raft.trigger().heartbeat().await;
        while metrics.borrow_and_update().state.is_leader() {
            if self.acknowledged().is_some_and(is_fresh) || metrics.changed().await.is_err() {
                return;
            }
        }
    }

    fn last(&self) -> Option<Instant> {
        self.note(self.acknowledged())
    }

    fn limit(&self, loss: QuorumLoss) -> Duration {
        match loss {
            // A leader failover takes up to two election timeouts.
            QuorumLoss::Noticed => self.election_timeout * 2,
            QuorumLoss::Lasting => self.election_timeout * 6,
        }
    }

    pub(crate) fn note_report(&self) {
        *self.reported.lock() = Some(runtime::now());
    }

    pub(crate) fn is_awaited(&self) -> bool {
        let reported = *self.reported.lock();
        let is_recent = reported.is_some_and(|at| at.age() < self.limit(QuorumLoss::Lasting));
        self.last().is_none() && (is_recent || self.started.age() < self.limit(QuorumLoss::Noticed))
    }

    pub(crate) fn note_read(&self, has_succeeded: bool) {
        let (is_suspect, now) = (
            !has_succeeded && self.acknowledged().is_none() && self.is_heard(),
            runtime::now(),
        );
        let first = self.failed_reads().map_or(now, |(first, _)| first);
        *self.failed_reads.lock() = is_suspect.then_some((first, now));
    }

    fn failed_reads(&self) -> Option<(Instant, Instant)> {
        let failed = *self.failed_reads.lock();
        failed.filter(|(_, latest)| latest.age() < self.limit(QuorumLoss::Lasting))
    }

    /// Returns true if the leader can reach this node but this node cannot reach the leader, for example because of a
    /// firewall.
    fn is_one_way(&self) -> bool {
        self.failed_reads()
            .is_some_and(|(first, latest)| latest - first >= self.limit(QuorumLoss::Lasting))
    }

    pub(crate) fn has_quorum(&self) -> bool {
        self.is_heard() && !self.is_one_way()
    }

    fn is_heard(&self) -> bool {
        let limit = self.limit(QuorumLoss::Noticed);
        self.last().is_some_and(|last| last.age() < limit)
    }

    /// Waits until the quorum has been unreachable for two election timeouts (`Noticed`) or six (`Lasting`). If this
    /// node has never reached a quorum, the time counts from its startup.
    pub(crate) async fn lost(&self, loss: QuorumLoss) {
        loop {
            let due = self.last().unwrap_or(self.started) + self.limit(loss);
            // A suspected one-way link never counts as a lasting loss, so writes keep retrying. The link may only be
            // congested.
            if due <= runtime::now() || (loss == QuorumLoss::Noticed && self.is_one_way()) {
                return;
            }
            tokio::time::sleep_until(due.into()).await;
        }
    }
}
