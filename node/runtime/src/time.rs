//! Monotonic time from tokio's clock, so that pausing the runtime in a test affects all deadlines of a node alike.

use std::time::{Duration, Instant};

/// Returns the current time from tokio's clock. Use it instead of `Instant::now`.
#[inline]
pub fn now() -> Instant {
    tokio::time::Instant::now().into_std()
}

/// A replacement for `Instant::elapsed` that reads tokio's clock instead of the system's.
pub trait Age {
    /// Returns the time elapsed since this instant, or zero if the instant is in the future.
    fn age(&self) -> Duration;
}

impl Age for Instant {
    #[inline]
    fn age(&self) -> Duration {
        now().saturating_duration_since(*self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn moments_follow_a_paused_runtime() {
        let (started, hour) = (now(), Duration::from_secs(3600));
        tokio::time::sleep(hour).await;
        assert_eq!(started.age(), hour);
        assert_eq!((now() + hour).age(), Duration::ZERO);
    }
}
