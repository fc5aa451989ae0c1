//! Estimates the rate and the completion time of a job's long-running work. The estimates are based on the job's
//! reports of how much work is left.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

/// The minimum interval between two progress samples. The rate is averaged over the last [`SAMPLES_MAX`] samples. A
/// sample is taken only after progress, so the average covers five minutes for small blobs, and hours for huge blobs.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
const SAMPLES_MAX: usize = 60;
/// How long the work must be observed before it can be reported as late. The first rate estimates are unreliable.
const WARM_UP: Duration = Duration::from_secs(60);
/// No rate is estimated until this many bytes or about 1% of the work are done, whichever comes first.
const ENOUGH_DONE_BYTES: u64 = 1 << 30;

/// The work that a job has left. Times are in Unix milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Backlog {
    /// The name of the work, such as `repair` or `verification`. One job may have several kinds of work.
    pub work: &'static str,
    /// The number of bytes left.
    pub left_bytes: u64,
    /// The recent rate, or `None` until enough work is done to estimate it.
    pub bytes_per_second: Option<u64>,
    /// How long the remaining work will take at the recent rate.
    pub time_left: Option<Duration>,
    /// The time at which the work is expected to end.
    pub end_ms: Option<u64>,
    /// True if the work is periodic, and is expected to end only after its next run is due.
    pub is_late: bool,
}

/// Estimates the rate of one kind of work. The estimate is reset whenever no work is left.
#[derive(Debug)]
pub(crate) struct Estimator {
    left_bytes: u64,
    due_ms: Option<u64>,
    /// The number of bytes processed so far, computed as the sum of all decreases of `left_bytes`. New work that
    /// arrives in the meantime therefore does not erase past progress.
    done_bytes: u64,
    began: Instant,
    /// Earlier values of `done_bytes`, oldest first.
    samples: VecDeque<(Instant, u64)>,
}

impl Estimator {
    pub(crate) fn new() -> Estimator {
        let began = Instant::now();
        Estimator {
            left_bytes: 0,
            due_ms: None,
            done_bytes: 0,
            began,
            samples: VecDeque::from([(began, 0)]),
        }
    }

    pub(crate) fn report(&mut self, left_bytes: u64, due_ms: Option<u64>) {
        if left_bytes == 0 || self.left_bytes == 0 {
            *self = Estimator::new();
        }
        self.done_bytes += self.left_bytes.saturating_sub(left_bytes);
        (self.left_bytes, self.due_ms) = (left_bytes, due_ms);
        let is_sample_due = self.samples.back().is_none_or(|(at, done_bytes)| {
            at.elapsed() >= SAMPLE_INTERVAL && *done_bytes < self.done_bytes
        });
        if is_sample_due {
            self.samples.push_back((Instant::now(), self.done_bytes));
            if self.samples.len() > SAMPLES_MAX {
                self.samples.pop_front();
            }
        }
    }

    /// Returns the average rate from the oldest sample until now, so that the rate falls while the work is stalled.
    fn bytes_per_second(&self) -> Option<u64> {
        // Only finished blobs count as progress, and small blobs finish first, so an early estimate would be far too low.
        if self.done_bytes < (self.left_bytes / 100).min(ENOUGH_DONE_BYTES) {
            return None;
        }
        let (at, done_before) = self.samples.front()?;
        let done_bytes = u128::from(self.done_bytes - done_before);
        let rate = (done_bytes * 1000).checked_div(at.elapsed().as_millis())?;
        u64::try_from(rate).ok().filter(|_| done_bytes > 0)
    }

    pub(crate) fn backlog(&self, work: &'static str, now_ms: u64) -> Backlog {
        let bytes_per_second = self.bytes_per_second();
        let seconds_left = bytes_per_second.map(|rate| self.left_bytes.div_ceil(rate.max(1)));
        let end_ms =
            seconds_left.map(|seconds| now_ms.saturating_add(seconds.saturating_mul(1000)));
        let misses_due_time = self
            .due_ms
            .is_some_and(|due_ms| end_ms.unwrap_or(now_ms) > due_ms);
        Backlog {
            work,
            left_bytes: self.left_bytes,
            bytes_per_second,
            time_left: seconds_left.map(Duration::from_secs),
            end_ms,
            is_late: self.left_bytes > 0 && misses_due_time && self.began.elapsed() >= WARM_UP,
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    const TERABYTE: u64 = 1_000_000_000_000;
    const DAY_MS: u64 = 86_400_000;

    /// Works for `seconds`, and reports after each `step_seconds`.
    async fn work(estimator: &mut Estimator, seconds: u64, step_seconds: u64, rate: u64) {
        for _ in 0..seconds / step_seconds {
            advance(Duration::from_secs(step_seconds)).await;
            estimator.report(estimator.left_bytes - rate * step_seconds, estimator.due_ms);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_estimate_follows_the_recent_rate_and_survives_new_work() {
        let mut estimator = Estimator::new();
        estimator.report(65 * TERABYTE, None);
        let first = estimator.backlog("repair", 0);
        assert_eq!((first.bytes_per_second, first.end_ms), (None, None));
        work(&mut estimator, 600, 1, 500_000_000).await;
        work(&mut estimator, 600, 1, 100_000_000).await;
        estimator.report(100 * TERABYTE, None);
        let backlog = estimator.backlog("repair", 7);
        assert_eq!(backlog.bytes_per_second, Some(100_000_000));
        assert_eq!(backlog.end_ms, Some(7 + 1_000_000_000));
        advance(Duration::from_secs(3600)).await;
        assert!(estimator.backlog("repair", 7).end_ms > Some(10_000_000_000));
    }

    #[tokio::test(start_paused = true)]
    async fn a_few_tiny_blobs_give_no_estimate() {
        let mut estimator = Estimator::new();
        estimator.report(200 << 20, Some(DAY_MS));
        work(&mut estimator, 120, 10, 20).await;
        let backlog = estimator.backlog("scrub", 0);
        assert_eq!((backlog.bytes_per_second, backlog.is_late), (None, false));
    }

    #[tokio::test(start_paused = true)]
    async fn layers_that_take_half_an_hour_each_give_a_steady_rate() {
        let mut estimator = Estimator::new();
        estimator.report(65 * TERABYTE, None);
        work(&mut estimator, 86_400, 1800, 100_000_000).await;
        advance(Duration::from_secs(1700)).await;
        let rate = estimator.backlog("repair", 0).bytes_per_second.unwrap();
        assert!((95_000_000..=100_000_000).contains(&rate), "{rate}");
    }

    #[tokio::test(start_paused = true)]
    async fn work_is_late_only_once_its_rate_is_known_to_be_too_low() {
        for (rate, expected) in [(20 << 20, true), (60 << 20, false)] {
            let mut estimator = Estimator::new();
            estimator.report(65 * TERABYTE, Some(14 * DAY_MS));
            work(&mut estimator, 30, 1, rate).await;
            assert!(!estimator.backlog("scrub", 0).is_late);
            work(&mut estimator, 30, 1, rate).await;
            assert_eq!(estimator.backlog("scrub", 0).is_late, expected);
        }
        let mut stalled = Estimator::new();
        stalled.report(1, Some(DAY_MS));
        advance(WARM_UP).await;
        assert!(stalled.backlog("scrub", DAY_MS + 1).is_late);
        stalled.report(0, Some(DAY_MS));
        advance(WARM_UP).await;
        let ended = stalled.backlog("scrub", DAY_MS + 1);
        assert_eq!((ended.is_late, ended.end_ms), (false, None));
    }
}
