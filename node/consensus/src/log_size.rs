//! Keeps the log short in bytes. Raft purges by number, and large manifests would fill a disk long before.

use std::time::Duration;

use parking_lot::Mutex;
use runtime::Job;

use crate::node::{LONG_LOG, RaftNode};

/// Between two looks.
const PAUSE: Duration = Duration::from_secs(1);
/// How long a purge may wait for somebody who is being sent these entries, before it is asked for again.
const PURGE_TIME: Duration = Duration::from_secs(10);
/// So many segments make the limit.
const SEGMENTS: u64 = 16;

/// Counts the bytes of the entries in the log.
#[derive(Debug)]
pub(crate) struct LogSize {
    max_bytes: u64,
    /// Oldest first.
    segments: Mutex<Vec<Segment>>,
}

/// Entries that are purged together.
#[derive(Debug)]
struct Segment {
    last_index: u64,
    size_bytes: u64,
}

impl LogSize {
    pub(crate) fn new(max_bytes: u64) -> LogSize {
        LogSize {
            max_bytes,
            segments: Mutex::default(),
        }
    }

    pub(crate) fn add(&self, last_index: u64, size_bytes: u64) {
        let mut segments = self.segments.lock();
        let open = segments.pop_if(|last| last.size_bytes < self.max_bytes / SEGMENTS);
        segments.push(Segment {
            last_index,
            size_bytes: size_bytes + open.map_or(0, |open| open.size_bytes),
        });
    }

    pub(crate) fn purged(&self, through: u64) {
        self.segments
            .lock()
            .retain(|segment| segment.last_index > through);
    }

    /// Through which entry to purge when the log is longer than `times` its limit. Half of the limit is kept, for those who
    /// are a little behind.
    pub(crate) fn excess(&self, times: u64) -> Option<u64> {
        let segments = self.segments.lock();
        let mut left_bytes: u64 = segments.iter().map(|segment| segment.size_bytes).sum();
        if left_bytes <= self.max_bytes.saturating_mul(times) {
            return None;
        }
        let old = segments.iter().take_while(|segment| {
            left_bytes -= segment.size_bytes;
            left_bytes >= self.max_bytes / 2
        });
        old.last().map(|segment| segment.last_index)
    }
}

impl RaftNode {
    /// Each node purges its own log.
    pub(crate) async fn shorten_log_until_closed(&self) {
        let closed = self.tasks.token();
        let mut job = Job::new(&self.tasks, "log-purge", "purge the Raft log", PAUSE)
            .delayed()
            .steady();
        while closed.run_until_cancelled(job.wait()).await.is_some() {
            let purge = async {
                let needs_log = self.outgoing.needs_log(self.applied());
                match self.log.excess(if needs_log { LONG_LOG } else { 1 }) {
                    Some(index) => self
                        .compact(index, runtime::now() + PURGE_TIME)
                        .await
                        .map(drop),
                    None => Ok(()),
                }
            };
            job.run(purge).await;
        }
    }
}

#[cfg(test)]
impl RaftNode {
    /// Last purged log index.
    pub(crate) fn purged(&self) -> u64 {
        use openraft::async_runtime::watch::WatchReceiver as _;
        let metrics = self.cluster.raft.metrics();
        metrics
            .borrow_watched()
            .purged
            .map_or(0, |purged| purged.index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn half_of_the_limit_is_kept() {
        let size = LogSize::new(100);
        for index in 1..=10 {
            size.add(index, 10);
        }
        assert_eq!(size.excess(1), None, "at the limit");
        size.add(11, 1);
        assert_eq!((size.excess(1), size.excess(2)), (Some(5), None));
        size.purged(5);
        assert_eq!(size.excess(1), None);
        // However much came between two looks.
        for index in 12..=40 {
            size.add(index, 10);
        }
        assert_eq!(size.excess(2), Some(35));
    }
}
