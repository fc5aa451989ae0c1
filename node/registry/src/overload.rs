//! Tracks the requests that are refused because of a resource limit, so that a node can distinguish a lasting overload
//! from a single burst.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use runtime::Age as _;

use crate::Registry;

/// A series of refusals counts as an overload once it has lasted this long.
const LASTING: Duration = Duration::from_secs(2);
/// A series of refusals ends when no request has been refused for this long.
const QUIET: Duration = Duration::from_secs(10);

/// The times of the first and the last refusal in the latest series of refusals for one limit. Clones share the same
/// series.
#[derive(Clone, Default)]
pub struct Refusals(Arc<Mutex<Option<(Instant, Instant)>>>);

impl Refusals {
    /// Records that a request was refused, or is being kept waiting, because of the limit.
    pub fn note(&self) {
        let (mut series, now) = (self.0.lock(), runtime::now());
        let ongoing = series.filter(|(_, last)| last.age() < QUIET);
        *series = Some((ongoing.map_or(now, |(first, _)| first), now));
    }

    /// Returns true if the refusals have gone on for two seconds, and the last one is at most ten seconds old.
    pub fn are_lasting(&self) -> bool {
        self.0
            .lock()
            .is_some_and(|(first, last)| last - first >= LASTING && last.age() < QUIET)
    }
}

impl Registry {
    /// Returns true if the request budget or the pool for uploads keeps refusing or delaying requests.
    pub fn is_out_of_memory(&self) -> bool {
        self.memory.refusals().are_lasting()
    }

    /// Returns true if `limits.uploads_max` would refuse a new upload, or keeps refusing uploads.
    pub fn has_too_many_uploads(&self) -> bool {
        self.sessions.is_full() || self.sessions.refusals.are_lasting()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_burst_is_no_overload_and_an_overload_ends_by_itself() {
        let (refusals, mut seen) = (Refusals::default(), Vec::new());
        for (seconds, is_refused) in [
            (0, true),
            (1, true),
            (10, true),
            (2, true),
            (9, false),
            (1, false),
        ] {
            tokio::time::advance(Duration::from_secs(seconds)).await;
            if is_refused {
                refusals.note();
            }
            seen.push(refusals.are_lasting());
        }
        assert_eq!(seen, [false, false, false, true, true, false]);
    }
}
