//! Marks work that must not change the cluster's state.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

tokio::task_local! {
    static CURRENT: Option<DryRun>;
}

/// Marks work as a dry run. Until the dry run ends, the log refuses every proposal made inside [`DryRun::run`],
/// whichever log handle is used.
///
/// Tasks started with `Shutdown::spawn` or [`blocking`](crate::blocking) inherit the dry run. `tokio::spawn`, queues
/// and calls to other nodes do not. Clones refer to the same dry run.
#[derive(Clone, Debug, Default)]
pub struct DryRun {
    has_ended: Arc<AtomicBool>,
}

impl DryRun {
    /// Runs `work` as part of this dry run.
    pub fn run<F: Future>(&self, work: F) -> impl Future<Output = F::Output> + use<F> {
        CURRENT.scope(Some(self.clone()), work)
    }

    /// Ends the dry run, so that its work may propose commands from now on.
    pub fn end(&self) {
        self.has_ended.store(true, Ordering::Release);
    }

    /// True if the running code belongs to a dry run that has not ended.
    pub fn is_active() -> bool {
        DryRun::current().is_some_and(|dry_run| !dry_run.has_ended.load(Ordering::Acquire))
    }

    /// Runs `work` outside any dry run. Use it only for side effects that an ordinary pull has too, such as filling a
    /// cache or repairing a copy.
    pub fn exempt<F: Future>(work: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(None, work)
    }

    pub(crate) fn inherit<F: Future>(work: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(DryRun::current(), work)
    }

    pub(crate) fn inherit_blocking<T>(work: impl FnOnce() -> T) -> impl FnOnce() -> T {
        let current = DryRun::current();
        move || CURRENT.sync_scope(current, work)
    }

    fn current() -> Option<DryRun> {
        CURRENT.try_with(Clone::clone).ok().flatten()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{RequestScope, Shutdown, blocking};

    /// Here, in a task, on a blocking thread, and in a new request scope.
    async fn seen() -> [bool; 4] {
        let look = || async { DryRun::is_active() };
        [
            DryRun::is_active(),
            Shutdown::new().spawn("work", look()).await.unwrap(),
            blocking(DryRun::is_active).await.unwrap(),
            RequestScope::fresh().run(look()).await,
        ]
    }

    #[tokio::test]
    async fn a_dry_run_covers_all_its_work_until_it_ends() {
        let dry_run = DryRun::default();
        assert_eq!(dry_run.run(seen()).await, [true; 4]);
        assert_eq!(seen().await, [false; 4]);
        assert_eq!(dry_run.run(DryRun::exempt(seen())).await, [false; 4]);
        dry_run.end();
        assert_eq!(dry_run.run(seen()).await, [false; 4]);
    }
}
