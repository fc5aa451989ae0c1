//! Lets all callers that want the same thing share one fetch, including its failure.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;

use parking_lot::Mutex;
use runtime::Shutdown;
use tokio::sync::watch;

use registry::content::{ContentError, Result};

/// The maximum number of fetches of one kind, both running and queued.
const FLIGHTS_MAX: usize = 4096;

/// The fetches in progress, each with its current stage `S`. A fetch goes on when its callers leave, so that a slow
/// upstream's answer is there for their next attempt.
pub(super) struct Flights<K, S>(Arc<Mutex<HashMap<K, watch::Receiver<S>>>>);

impl<K, S> Default for Flights<K, S> {
    fn default() -> Self {
        Flights(Arc::default())
    }
}

pub(super) fn stopping<E>(_: E) -> ContentError {
    ContentError::unavailable("the node is shutting down")
}

impl<K, S> Flights<K, S>
where
    K: Clone + Eq + Hash + Send + 'static,
    S: Clone + Send + Sync + 'static,
{
    /// Joins the fetch of `key`, or starts `fetch` at the stage `first`. The fetch returns its last stage. The result
    /// also has the stage at the moment of joining, which is never the last one.
    pub(super) fn join<F>(
        &self,
        work: &Shutdown,
        key: K,
        first: S,
        fetch: impl FnOnce(watch::Sender<S>) -> F,
    ) -> Result<(watch::Receiver<S>, S)>
    where
        F: Future<Output = S> + Send + 'static,
    {
        let mut flights = self.0.lock();
        if let Some(stage) = flights.get(&key) {
            return Ok((stage.clone(), stage.borrow().clone()));
        } else if flights.len() >= FLIGHTS_MAX {
            return Err(ContentError::unavailable(
                "too many fetches from upstreams are in progress; retry later",
            ));
        }
        let (sender, stage) = watch::channel(first.clone());
        flights.insert(key.clone(), stage.clone());
        let (flights, fetch) = (self.0.clone(), fetch(sender.clone()));
        work.background("fetch from an upstream", async move {
            let last = fetch.await;
            flights.lock().remove(&key);
            sender.send_replace(last);
        });
        Ok((stage, first))
    }
}

/// Fetches whose only stage is their outcome.
pub(super) type Shared<K, T> = Flights<K, Option<Result<T>>>;

impl<K, T> Shared<K, T>
where
    K: Clone + Eq + Hash + Send + 'static,
    T: Clone + Send + Sync + 'static,
{
    /// Returns the outcome of the running fetch of `key`, or else that of `fetch`.
    pub(super) async fn share(
        &self,
        work: &Shutdown,
        key: K,
        fetch: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Result<T> {
        let (mut stage, _) = self.join(work, key, None, |_| async { Some(fetch.await) })?;
        let outcome = stage.wait_for(Option::is_some).await.map_err(stopping)?;
        outcome.clone().unwrap_or_else(|| Err(stopping(())))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::{Instant, sleep, timeout};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn waiters_share_a_failure_and_a_caller_that_leaves_ends_nothing() {
        let (flights, work, started) =
            (Shared::<u8, ()>::default(), Shutdown::new(), Instant::now());
        let share = || {
            flights.share(&work, 1, async {
                sleep(Duration::from_secs(30)).await;
                Err(ContentError::unavailable("down"))
            })
        };
        assert!(timeout(Duration::from_secs(10), share()).await.is_err());
        let (one, other) = tokio::join!(share(), share());
        assert_eq!(
            (one.is_err(), other.is_err(), started.elapsed().as_secs()),
            (true, true, 30)
        );
    }
}
