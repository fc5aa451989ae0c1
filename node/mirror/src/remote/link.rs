//! Distinguishes an intermittent network connection from a registry that is down.

use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

/// The longest network failure that counts as a brief interruption. A longer one is reported as an outage.
pub(super) const BREAK_MAX: Duration = Duration::from_secs(10);
/// How long the network connection is considered unreliable after a failure.
const BREAK_REMEMBERED: Duration = Duration::from_secs(600);

#[derive(Default)]
struct Events {
    heard_at: Option<Instant>,
    broke_at: Option<Instant>,
}

/// The times of the last success and the last failure across all connections to one registry.
#[derive(Default)]
pub(super) struct Link(Mutex<Events>);

impl Link {
    fn events(&self) -> MutexGuard<'_, Events> {
        self.0.lock()
    }

    /// Records that data was received from the registry.
    pub(super) fn note_heard(&self) {
        self.events().heard_at = Some(Instant::now());
    }

    /// Records that a connection to the registry failed.
    pub(super) fn note_broken(&self) {
        self.events().broke_at = Some(Instant::now());
    }

    /// Returns true if the registry sent data recently, so that a failure now is probably brief.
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
