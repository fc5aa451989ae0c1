//! Whether this node has caught up, and keeps up. Once it has, an election elsewhere is no reason to take it out of a load
//! balancer.

use std::collections::VecDeque;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use metadata::ids::LogIndex;
use metadata::log::{Behind, MetadataLog as _, QuorumLoss};
use metadata::profile::{BlobDuty, NodeProfile};
use parking_lot::Mutex;

use crate::node::RaftNode;

const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// A node that takes longer to apply what it lacks asks again, for a newer index.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// After most outages a node has caught up by then.
const CATCH_UP_GRACE: Duration = Duration::from_secs(1);
/// Longer than a large entry takes, and well below the 15 s after which Docker gives up on a token.
pub(crate) const STALLED_AFTER: Duration = Duration::from_secs(5);
/// A node that spends this long on one batch is not catching up, or a short outage would excuse any stall.
pub(crate) const STUCK_AFTER: Duration = Duration::from_secs(60);
const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
/// Five minutes. A node that is further behind shows less lag while it applies the rest.
const SAMPLES_MAX: usize = 1200;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Starting,
    /// It had no quorum until then.
    AfterOutage(Instant),
    /// A linearizable read has succeeded since.
    CaughtUp,
}

/// Lag in time: one entry can take longer than a thousand others.
pub(crate) struct Progress {
    stage: Stage,
    /// Read indexes that were not applied when they came, the oldest first.
    awaited: VecDeque<(LogIndex, Instant)>,
}

impl Progress {
    /// An edge may be restarted in the middle of a long catch-up, and nothing waits for it to be current.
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

    /// The end of a hang must not bring the fallback of an earlier outage back.
    fn note_stuck(&mut self, until: Option<Instant>) {
        if matches!(self.stage, Stage::AfterOutage(since) if Some(since) <= until) {
            self.stage = Stage::Starting;
        }
    }

    /// How long the oldest read has waited that still does.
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
    /// Whether this node has caught up since its start or its last outage, keeps up, and is in contact with a quorum. Unlike
    /// [`RaftNode::is_ready`], it holds through a failover.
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

    /// A new node replays states from before its time, such as one without logins, until it reaches its own record.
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

    /// Without clients, a node that stays behind would look current each time that it reaches the last read's index.
    async fn sample_while_behind(&self) {
        loop {
            tokio::time::sleep(SAMPLE_INTERVAL).await;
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
