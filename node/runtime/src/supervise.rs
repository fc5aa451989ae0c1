//! One task for each item of a list that changes.

use std::collections::HashMap;
use std::hash::Hash;
use std::time::Duration;

use tokio_util::sync::DropGuard;

use crate::{Job, Shutdown};

/// The job `name` calls `wanted` after each change, until `work` closes. Starts `run` for each new key, and cancels it when the key is gone.
pub fn supervise<K, T, F>(
    work: &Shutdown,
    name: &'static str,
    wanted: impl Fn() -> Vec<(K, T)> + Send + 'static,
    run: impl Fn(T) -> F + Send + 'static,
) where
    K: Eq + Hash + Send + 'static,
    F: Future<Output = ()> + Send + 'static,
{
    let tasks = work.clone();
    let mut job = Job::new(work, name, "start and stop jobs", Duration::ZERO);
    let mut changes = work.jobs().changes();
    let supervisor = async move {
        let mut running: HashMap<K, DropGuard> = HashMap::new();
        loop {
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
            running = wanted().into_iter().map(start).collect();
            job.observe(async {}).await;
            changes.next().await;
        }
    };
    drop(work.spawn(name, work.token().run_until_cancelled_owned(supervisor)));
}
