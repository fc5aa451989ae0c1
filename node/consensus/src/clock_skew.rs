//! Estimates the offset between this node's wall clock and the leader's, from the timestamps in the leader's
//! heartbeats.

use std::collections::VecDeque;

use metadata::log::MetadataLog as _;
use parking_lot::Mutex;

use crate::node::RaftNode;

const SAMPLES: usize = 16;

/// The receive time minus the send time of each recent heartbeat, in milliseconds.
#[derive(Default)]
pub(crate) struct ClockSkew(Mutex<VecDeque<i64>>);

impl ClockSkew {
    pub(crate) fn note(&self, sent_unix_ms: u64, received_unix_ms: u64) {
        let mut samples = self.0.lock();
        if samples.len() == SAMPLES {
            samples.pop_front();
        }
        samples.push_back(received_unix_ms.wrapping_sub(sent_unix_ms).cast_signed());
    }

    /// Returns the smallest sample, which is the most accurate because it includes the least network delay.
    fn estimate_ms(&self) -> Option<i64> {
        let samples = self.0.lock();
        samples.iter().copied().min()
    }
}

impl RaftNode {
    /// Returns how far this node's clock is ahead of the leader's, plus the one-way network delay. Returns `None` if
    /// the offset is unknown.
    pub fn clock_skew_ms(&self) -> Option<i64> {
        if self.is_leader() {
            return Some(0);
        }
        self.cluster
            .peers
            .skew
            .estimate_ms()
            .filter(|_| self.has_quorum())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_delayed_heartbeat_is_no_skew_and_a_corrected_clock_is_forgotten() {
        let skew = ClockSkew::default();
        assert_eq!(skew.estimate_ms(), None);
        skew.note(1_000, 1_020);
        skew.note(2_000, 90_000);
        assert_eq!(skew.estimate_ms(), Some(20));
        skew.note(700_000, 100_000);
        assert_eq!(skew.estimate_ms(), Some(-600_000));
        (0..SAMPLES).for_each(|_| skew.note(5, 6));
        assert_eq!(skew.estimate_ms(), Some(1));
    }
}
