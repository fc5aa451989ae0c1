//! Notices a run that hangs. A run makes progress whenever something that it waits for wakes it, so a job needs no code
//! of its own for this.

use std::future::poll_fn;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::time::Instant;

use super::JobProgress;

/// A run may always wait this long. It is longer than the timeout of a scan.
const WAIT_MIN: Duration = Duration::from_secs(30 * 60);
/// A run hangs if its wait exceeds both [`WAIT_MIN`] and this multiple of the job's longest earlier wait.
const FACTOR: u32 = 10;

#[derive(Debug, Default)]
pub(super) struct Pulse {
    /// The time at which the current run was last woken. It is `None` between runs.
    woken: Option<Instant>,
    longest_wait: Duration,
}

impl Pulse {
    pub(super) fn hung_for(&self) -> Option<Duration> {
        let wait = self.woken?.elapsed();
        (wait > WAIT_MIN.max(self.longest_wait.saturating_mul(FACTOR))).then_some(wait)
    }

    fn beat(&mut self) {
        // A hang must not raise the limit for the next one.
        let is_usual = self.hung_for().is_none();
        if let Some(woken) = self.woken.replace(Instant::now()).filter(|_| is_usual) {
            self.longest_wait = self.longest_wait.max(woken.elapsed());
        }
    }
}

struct Running<'a>(&'a JobProgress);

impl Drop for Running<'_> {
    fn drop(&mut self) {
        self.0.0.lock().pulse.woken = None;
    }
}

/// Runs `step`, and records each time that it is woken. The result is always `Some`.
pub(super) fn watch<T>(
    job: &JobProgress,
    step: impl Future<Output = T>,
) -> impl Future<Output = Option<T>> {
    let (mut step, running) = (Box::pin(step), Running(job));
    let watched = poll_fn(move |context| {
        let running = &running;
        running.0.0.lock().pulse.beat();
        step.as_mut().poll(context)
    });
    // The set gives the step a waker of its own, so that other events in the same task do not count as its progress.
    let mut alone = FuturesUnordered::from_iter([watched]);
    async move { alone.next().await }
}
