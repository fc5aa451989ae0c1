//! Tracks whether this node has caught up with the log and is keeping up. A node that has caught up stays ready during
//! an election, so that load balancers keep using it.

use std::collections::VecDeque;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use metadata::ids::LogIndex;
use metadata::log::{Behind, MetadataLog as _, QuorumLoss};
use metadata::profile::{BlobDuty, NodeProfile};
use parking_lot::Mutex;

use crate::node::RaftNode;

const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The timeout of the linearizable read that tests whether the node has caught up. After a timeout, the node retries
/// with a newer read index.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// After an outage, a node has this long to catch up before it is reported as lagging. This time is enough after most
/// outages.
const CATCH_UP_GRACE: Duration = Duration::from_secs(1);
/// A node counts as stalled when it lags by this much time. This is longer than a large entry takes to apply, and well
/// below Docker's 15-second timeout for token requests.
pub(crate) const STALLED_AFTER: Duration = Duration::from_secs(5);
/// A node that spends this long applying one batch counts as stalled, even after an outage. Without this limit, a hung
/// node would look as if it were still catching up.
pub(crate) const STUCK_AFTER: Duration = Duration::from_secs(60);
const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
/// The maximum number of read indexes that are kept as samples for measuring lag. This many samples cover at least five
/// minutes. A node that is further behind drops the newer samples, and so underestimates its lag later.
const SAMPLES_MAX: usize = 1200;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Starting,
    /// The node has not caught up since an outage that lasted until the given time. An edge also starts in this stage.
    AfterOutage(Instant),
    /// A linearizable read has succeeded since the node started or last lost its quorum.
    CaughtUp,
}

/// Tracks how far this node lags in applying the log. Lag is measured in time and not in entries, because one entry can
/// take longer to apply than a thousand others.
pub(crate) struct Progress {
    stage: Stage,
    /// The read indexes that this node has not applied yet, oldest first, each with the time when it was received.
    awaited: VecDeque<(LogIndex, Instant)>,
}

impl Progress {
    /// Creates the tracker. An edge starts in the stage `AfterOutage`, so that it can serve requests before it is up to
    /// date. The edge needs this because it may have been restarted in the middle of a long catch-up.
    pub(crate) fn new(profile: &NodeProfile) -> Mutex<Progress> {
        let is_edge = profile.blobs == BlobDuty::Cache;
        Mutex::new(Progress {
            stage: if is_edge {
                Stage::AfterOutage(runtime::now())
            } else {
                Stage::Starting
            },
            awaited: VecDeque::new(),
        })
    }

    fn note_read(&mut self, index: LogIndex, applied: LogIndex, now: Instant) {
        self.lag(applied, now);
        let is_new = self
            .awaited
            .back()
            .is_none_or(|(last, at)| index > *last && now - *at >= SAMPLE_INTERVAL);
        if index > applied && is_new && self.awaited.len() < SAMPLES_MAX {
            self.awaited.push_back((index, now));
        }
    }

    /// Leaves the stage `AfterOutage` if the state machine has hung since the outage. `until` is the time when the hang
    /// ended. A node may serve stale reads while it catches up after an outage, but not after a hang.
    fn note_stuck(&mut self, until: Option<Instant>) {
        if matches!(self.stage, Stage::AfterOutage(since) if Some(since) <= until) {
            self.stage = Stage::Starting;
        }
    }

    /// Returns the age of the oldest read index that is not applied yet, or `None` if all are applied.
    fn lag(&mut self, applied: LogIndex, now: Instant) -> Option<Duration> {
        while self
            .awaited
            .pop_front_if(|(index, _)| *index <= applied)
            .is_some()
        {}
        self.awaited.front().map(|(_, at)| now - *at)
    }

    fn behind(&mut self, applied: LogIndex, now: Instant) -> Option<Behind> {
        match self.stage {
            Stage::Starting => None,
            Stage::AfterOutage(since) => {
                (now - since >= CATCH_UP_GRACE).then_some(Behind::AfterOutage)
            }
            Stage::CaughtUp => self
                .lag(applied, now)
                .filter(|lag| *lag >= STALLED_AFTER)
                .map(Behind::Stalled),
        }
    }
}

impl RaftNode {
    /// Returns true if this node has caught up since its start or its last outage, is keeping up, and is in contact
    /// with a quorum. Unlike [`RaftNode::is_ready`], it stays true during a leader failover.
    pub fn can_serve(&self) -> bool {
        let lag = self
            .known_committed()
            .map_or(0, |committed| committed.0.saturating_sub(self.applied().0));
        let has_caught_up = self.progress.lock().stage == Stage::CaughtUp;
        has_caught_up
            && self.how_far_behind().is_none()
            && self.quorum.has_quorum()
            && lag <= self.options.ready_lag_entries
            && self.cluster.raft_stopped().is_none()
            && !(self.is_claimed_elsewhere() || self.disk_hangs() || self.history.has_diverged())
    }

    pub(crate) fn how_far_behind(&self) -> Option<Behind> {
        let (applied, busy_for) = (self.applied(), self.applying.age());
        if busy_for >= STUCK_AFTER {
            return Some(Behind::Stalled(busy_for));
        }
        let (stuck_until, mut progress) = (self.applying.stuck_until(), self.progress.lock());
        progress.note_stuck(stuck_until);
        progress.behind(applied, runtime::now())
    }

    /// Returns true once this node has applied its own registration. Until then, a new node is replaying old states
    /// that are unsafe to serve, such as a state from before logins were required.
    pub(crate) fn is_registered(&self) -> bool {
        if !self.registered.load(Ordering::Acquire) && self.has_record(self.options.node) {
            self.registered.store(true, Ordering::Release);
        }
        self.registered.load(Ordering::Acquire)
    }

    pub(crate) fn note_read(&self, index: LogIndex) {
        let applied = self.applied();
        if index > applied {
            self.progress
                .lock()
                .note_read(index, applied, runtime::now());
        }
    }

    pub(crate) async fn catch_up_forever(&self) {
        loop {
            if self.is_ready() && self.barrier(runtime::now() + READ_TIMEOUT).await.is_ok() {
                self.progress.lock().stage = Stage::CaughtUp;
                tokio::select! {
                    () = self.quorum.lost(QuorumLoss::Noticed) => {}
                    () = self.sample_while_behind() => {}
                }
                self.progress.lock().stage = Stage::AfterOutage(runtime::now());
            } else if !self.quorum.has_quorum() && !self.awaits_leader() {
                self.progress.lock().stage = Stage::AfterOutage(runtime::now());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Keeps requesting read indexes while this node lags. Otherwise a lagging node without clients would appear up to
    /// date as soon as it had applied the index of the last read.
    async fn sample_while_behind(&self) {
        loop {
            self.tasks.jobs().pause(SAMPLE_INTERVAL).await;
            let applied = self.applied();
            let is_behind = self.progress.lock().lag(applied, runtime::now()).is_some();
            if is_behind && let Ok(index) = self.reads.read_index().await {
                self.note_read(index);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_was_stuck_after_an_outage_loses_its_fallback() {
        let mut progress = Progress::new(&NodeProfile::default()).into_inner();
        let start = runtime::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        progress.stage = Stage::AfterOutage(at(10));
        let seen = [None, Some(at(9)), Some(at(11))].map(|until| {
            progress.note_stuck(until);
            progress.behind(LogIndex(1), at(99)).is_some()
        });
        assert_eq!(seen, [true, true, false]);
    }

    #[test]
    fn lag_is_the_age_of_the_oldest_read_that_waits() {
        let mut progress = Progress::new(&NodeProfile::default()).into_inner();
        let start = runtime::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        assert_eq!(progress.behind(LogIndex(1), at(99)), None);
        progress.stage = Stage::AfterOutage(start);
        assert_eq!(
            [0, 1].map(|now| progress.behind(LogIndex(1), at(now))),
            [None, Some(Behind::AfterOutage)]
        );

        progress.stage = Stage::CaughtUp;
        for (index, now) in [(1, 1), (2, 2), (2, 3), (5, 4)] {
            progress.note_read(LogIndex(index), LogIndex(1), at(now));
        }
        let stalled = |seconds| Some(Behind::Stalled(Duration::from_secs(seconds)));
        let seen = [(1, 6), (1, 7), (4, 8), (4, 10), (5, 99)]
            .map(|(applied, now)| progress.behind(LogIndex(applied), at(now)));
        assert_eq!(seen, [None, stalled(5), None, stalled(6), None]);
    }
}
