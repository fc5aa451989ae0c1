//! Tells a link that breaks now and then from a registry that is down.

use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

/// A longer break is an outage, which the job reports and waits out.
pub(super) const BREAK_MAX: Duration = Duration::from_secs(10);
/// For how long after a break the link counts as unreliable.
const BREAK_REMEMBERED: Duration = Duration::from_secs(600);

#[derive(Default)]
struct Events {
    heard_at: Option<Instant>,
    broke_at: Option<Instant>,
}

/// Of all connections to one registry.
#[derive(Default)]
pub(super) struct Link(Mutex<Events>);

impl Link {
    fn events(&self) -> MutexGuard<'_, Events> {
        self.0.lock()
    }

    /// Bytes have arrived.
    pub(super) fn note_heard(&self) {
        self.events().heard_at = Some(Instant::now());
    }

    /// A connection has failed.
    pub(super) fn note_broken(&self) {
        self.events().broke_at = Some(Instant::now());
    }

    /// Whether a failure now is likely to be a short break.
    pub(super) fn was_just_up(&self) -> bool {
        self.events()
            .heard_at
            .is_some_and(|at| at.elapsed() < BREAK_MAX)
    }

    pub(super) fn is_unreliable(&self) -> bool {
        self.events()
            .broke_at
            .is_some_and(|at| at.elapsed() < BREAK_REMEMBERED)
    }
}
