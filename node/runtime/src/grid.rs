//! Aligns the timers of periodic work, so that an idle node wakes a few times a second instead of once for each job.

use std::ops::RangeInclusive;
use std::time::Duration;

use tokio::time::{Instant, sleep};

/// The usual intervals, such as 250 ms and 1 s, are just below a multiple of this step.
const STEP: Duration = Duration::from_millis(128);
/// The pauses that are rounded up to the grid. Shorter ones would grow too much, and longer ones wake the node too
/// seldom to matter.
const ALIGNED: RangeInclusive<Duration> = Duration::from_millis(250)..=Duration::from_secs(5);

/// The instants that are a whole number of steps after an origin. Each node has its own origin.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Grid(Instant);

impl Default for Grid {
    fn default() -> Grid {
        Grid(Instant::now())
    }
}

impl Grid {
    /// Returns the first instant of the grid that is at least `pause` from now. The pause is never shortened, because
    /// some jobs skip a run if their last result is younger than their interval.
    pub(crate) fn after(self, pause: Duration) -> Instant {
        // `sleep` saturates where adding to an `Instant` would overflow.
        let exact = sleep(pause).deadline();
        if !ALIGNED.contains(&pause) {
            return exact;
        }
        let latest = exact + STEP - Duration::from_nanos(1);
        let excess_ns = (latest - self.0).as_nanos() % STEP.as_nanos();
        latest - Duration::from_nanos_u128(excess_ns)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn pauses_that_begin_at_different_times_end_together() {
        let (grid, ms) = (Grid::default(), Duration::from_millis);
        let mut ends = Vec::new();
        for (after_ms, pause_ms) in [(3, 1000), (20, 1000), (400, 500), (0, 100), (0, 60_000)] {
            sleep(ms(after_ms)).await;
            ends.push((grid.after(ms(pause_ms)) - grid.0).as_millis());
        }
        assert_eq!(ends, [1024, 1024, 1024, 523, 60_423]);
    }
}
