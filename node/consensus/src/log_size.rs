//! Keeps the log short in bytes. Raft purges by number, and large manifests would fill a disk long before.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use crate::node::{LONG_LOG, RaftNode};

/// Between two looks.
const PAUSE: Duration = Duration::from_secs(1);
/// How long a purge may wait for somebody who is being sent these entries, before it is asked for again.
const PURGE_TIME: Duration = Duration::from_secs(10);

/// Counts what is appended. It knows nothing of what was there at the start, so a restart may add as much again.
#[derive(Debug)]
pub(crate) struct LogSize {
    max_bytes: u64,
    counted: Mutex<Counted>,
}

#[derive(Debug, Default)]
struct Counted {
    bytes: u64,
    /// The entry with which half of the limit was reached, and the bytes through it. What comes behind it is kept for those
    /// who are a little behind.
    half: Option<(u64, u64)>,
}

impl LogSize {
    pub(crate) fn new(max_bytes: u64) -> LogSize {
        LogSize {
            max_bytes,
            counted: Mutex::default(),
        }
    }

    pub(crate) fn add(&self, last_index: u64, bytes: u64) {
        let mut counted = self.counted.lock().unwrap_or_else(PoisonError::into_inner);
        counted.bytes = counted.bytes.saturating_add(bytes);
        if counted.half.is_none() && counted.bytes >= self.max_bytes / 2 {
            counted.half = Some((last_index, counted.bytes));
        }
    }

    pub(crate) fn purged(&self, through: u64) {
        let mut counted = self.counted.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((_, bytes)) = counted.half.take_if(|(index, _)| *index <= through) {
            counted.bytes -= bytes;
        }
    }

    /// Through which entry to purge when the log is longer than `times` its limit.
    pub(crate) fn excess(&self, times: u64) -> Option<u64> {
        let counted = self.counted.lock().unwrap_or_else(PoisonError::into_inner);
        let is_long = counted.bytes > self.max_bytes.saturating_mul(times);
        counted.half.filter(|_| is_long).map(|(index, _)| index)
    }
}

impl RaftNode {
    /// Each node purges its own log.
    pub(crate) async fn shorten_log_until_closed(&self) {
        let closed = self.tasks.token();
        loop {
            tokio::select! {
                () = closed.cancelled() => return,
                () = tokio::time::sleep(PAUSE) => {}
            }
            let times = match self.outgoing.needs_log(self.applied()) {
                true => LONG_LOG,
                false => 1,
            };
            if let Some(index) = self.log.excess(times)
                && let Err(error) = self.purge_log(index, Instant::now() + PURGE_TIME).await
            {
                tracing::debug!(%error, "the log is not purged yet");
            }
        }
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
        size.purged(4);
        assert_eq!(size.excess(1), Some(5));
        size.purged(5);
        assert_eq!(size.excess(1), None);
        size.add(12, 49);
        assert_eq!(size.excess(1), None);
        size.add(13, 1);
        assert_eq!(size.excess(1), Some(12));
    }
}
