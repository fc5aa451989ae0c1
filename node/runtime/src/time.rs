//! Monotonic time. It is tokio's, so that a paused runtime moves every deadline of a node together.

use std::time::{Duration, Instant};

/// The present moment, in place of `Instant::now`.
#[inline]
pub fn now() -> Instant {
    tokio::time::Instant::now().into_std()
}

/// In place of `Instant::elapsed`, which reads the system's time.
pub trait Age {
    /// The time since this moment; zero if it lies ahead.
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
