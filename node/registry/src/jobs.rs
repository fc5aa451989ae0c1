//! Runs the registry's periodic work as background jobs. The jobs end when the registry is dropped or begins to shut
//! down.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use runtime::Job;

use crate::Registry;

/// The delay to use for a job that should not run again until it is woken.
pub(crate) const UNTIL_WOKEN: Duration = Duration::MAX;

impl Registry {
    /// Creates a job that first runs after `interval`, and retries failures at the same interval without backoff.
    pub(crate) fn job(&self, name: &str, action: &'static str, interval: Duration) -> Job {
        Job::new(&self.shutdown, name, action, interval)
            .delayed()
            .steady()
    }

    /// Runs `step` at the job's interval.
    pub(crate) fn repeat<F, E>(
        self: &Arc<Self>,
        job: Job,
        step: impl Fn(Arc<Registry>) -> F + Send + Sync + 'static,
    ) where
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Display + Send + 'static,
    {
        self.repeat_paced(job, move |registry| {
            let done = Box::pin(step(registry));
            async move { done.await.map(|()| None) }
        });
    }

    /// Runs `step` repeatedly. `step` can return a delay to use before its next run, instead of the job's interval.
    pub(crate) fn repeat_paced<F, E>(
        self: &Arc<Self>,
        job: Job,
        step: impl Fn(Arc<Registry>) -> F + Send + Sync + 'static,
    ) where
        F: Future<Output = Result<Option<Duration>, E>> + Send + 'static,
        E: Display + Send + 'static,
    {
        // These jobs keep running without a quorum, because most of them also have local work to do.
        let mut job = job.needing_quorum(metadata::log::quorum(&self.log));
        let owner = Arc::downgrade(self);
        self.shutdown
            .background("run a job of the registry", async move {
                while owner.strong_count() > 0 {
                    let run = async {
                        match owner.upgrade() {
                            Some(registry) => Box::pin(step(registry)).await,
                            None => Ok(None),
                        }
                    };
                    if let Some(Ok(Some(pause))) = job.run(run).await {
                        job.run_next_in(pause);
                    }
                }
            });
    }
}
