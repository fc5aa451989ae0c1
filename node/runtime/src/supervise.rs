//! Keeps one task running for each item of a changing list.

use std::collections::HashMap;
use std::convert::Infallible;
use std::fmt::Display;
use std::hash::Hash;
use std::time::Duration;

use tokio_util::sync::DropGuard;

use crate::{Job, Shutdown};

/// Like [`try_supervise`], but for a `wanted` function that cannot fail.
pub fn supervise<K, T, F>(
    work: &Shutdown,
    name: &'static str,
    wanted: impl Fn() -> Vec<(K, T)> + Send + 'static,
    run: impl Fn(T) -> F + Send + 'static,
) where
    K: Eq + Hash + Send + 'static,
    F: Future<Output = ()> + Send + 'static,
{
    try_supervise(work, name, move || Ok::<_, Infallible>(wanted()), run);
}

/// Keeps one task running for each key that `wanted` returns, until `work` shuts down.
///
/// A job called `name` calls `wanted` after each change of leadership or of the replicated state. The job starts `run`
/// for each new key, and cancels the task of each key that is gone. If `wanted` fails, the job reports the failure and
/// leaves the running tasks alone.
pub fn try_supervise<K, T, F, E>(
    work: &Shutdown,
    name: &'static str,
    wanted: impl Fn() -> Result<Vec<(K, T)>, E> + Send + 'static,
    run: impl Fn(T) -> F + Send + 'static,
) where
    K: Eq + Hash + Send + 'static,
    F: Future<Output = ()> + Send + 'static,
    E: Display + Send,
{
    let tasks = work.clone();
    let mut job = Job::new(work, name, "start and stop jobs", Duration::ZERO);
    let mut changes = work.jobs().changes();
    let supervisor = async move {
        let mut running: HashMap<K, DropGuard> = HashMap::new();
        loop {
            job.wait().await;
            let start = |(key, item)| {
                let guard = running.remove(&key).unwrap_or_else(|| {
                    let stop = tasks.token().child_token();
                    drop(tasks.spawn(
                        name,
                        stop.clone().run_until_cancelled_owned(Box::pin(run(item))),
                    ));
                    stop.drop_guard()
                });
                (key, guard)
            };
            let outcome =
                wanted().map(|items| items.into_iter().map(start).collect::<HashMap<_, _>>());
            if let Some(Ok(started)) = job.run(std::future::ready(outcome)).await {
                running = started;
                changes.next().await;
            }
        }
    };
    drop(work.spawn(name, work.token().run_until_cancelled_owned(supervisor)));
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_list_that_cannot_be_read_fails_the_job_and_stops_no_task() {
        let (work, list, task) = (
            Shutdown::new(),
            Arc::new(Mutex::new(Ok(vec![(1, ())]))),
            Arc::new(()),
        );
        let (read, unstarted) = (list.clone(), Arc::downgrade(&task));
        let run = move |()| {
            let task = unstarted.upgrade();
            async move {
                let _task = task;
                std::future::pending().await
            }
        };
        try_supervise(&work, "watch", move || read.lock().unwrap().clone(), run);
        let after = async |listed| {
            *list.lock().unwrap() = listed;
            sleep(Duration::from_secs(120)).await;
            (
                Arc::strong_count(&task) - 1,
                work.jobs().list()[0].is_failing,
            )
        };
        assert_eq!(after(Ok(vec![(1, ())])).await, (1, false));
        assert_eq!(after(Err("corrupt")).await, (1, true));
        assert_eq!(after(Ok(Vec::new())).await, (0, false));
    }
}
