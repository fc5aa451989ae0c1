//! What a coordinator knows of the copies on their way, and of the peers that failed.

use std::time::Duration;

use storage::blob::ReadMark;
use tokio::time::Instant;

/// A peer that took no byte for this long, while somebody waits for its copy, is not relied on any more.
pub(super) const LATE_AFTER: Duration = Duration::from_secs(3);

/// A copy on its way, or the counting of one.
pub(super) struct Lane {
    mark: ReadMark,
    /// Of the node that passes the blob on to this one.
    relay_mark: ReadMark,
    seen_bytes: u64,
    moved_at: Instant,
}

impl Lane {
    pub(super) fn new(mark: ReadMark) -> Lane {
        Lane {
            mark,
            relay_mark: ReadMark::default(),
            seen_bytes: 0,
            moved_at: Instant::now(),
        }
    }

    pub(super) fn relayed(self, relay_mark: ReadMark) -> Lane {
        Lane { relay_mark, ..self }
    }

    /// Notes whether it got further.
    pub(super) fn look(&mut self) {
        let offset_bytes = self.mark.offset_bytes() + self.relay_mark.offset_bytes();
        if offset_bytes > self.seen_bytes {
            self.seen_bytes = offset_bytes;
            self.moved_at = Instant::now();
        }
    }

    /// Until now there was nothing to send.
    pub(super) fn start_over(&mut self) {
        self.moved_at = Instant::now();
    }

    /// `None` before the first byte.
    pub(super) fn last_progress(&self) -> Option<Instant> {
        (self.seen_bytes > 0).then_some(self.moved_at)
    }

    pub(super) fn is_late(&self) -> bool {
        self.moved_at.elapsed() >= LATE_AFTER
    }
}

/// The failures of one peer.
#[derive(Default)]
pub(super) struct Failures {
    /// Since somebody began to wait.
    pub(super) attempts: u32,
    /// All of them: who failed less comes first.
    pub(super) count: u32,
    /// When the peer may be tried again.
    not_before: Option<Instant>,
}

impl Failures {
    pub(super) fn add(&mut self, retry_delay: Duration) {
        let delay = runtime::Backoff::doubled(retry_delay, self.attempts, retry_delay * 64);
        self.attempts += 1;
        self.count += 1;
        self.not_before = Some(Instant::now() + delay);
    }

    /// The peer may be tried again, now; that it failed is not forgotten.
    pub(super) fn forgive(&mut self) {
        self.attempts = 0;
        self.not_before = None;
    }

    pub(super) fn is_over(&self, now: Instant) -> bool {
        self.not_before.is_none_or(|moment| moment <= now)
    }
}
