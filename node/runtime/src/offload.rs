//! Runs administrative requests on blocking threads instead of the async worker threads, a few requests at a time. See
//! decision 69.
//!
//! Each poll of a request runs on a blocking thread, and the request holds a slot in the pool only during that poll. A
//! request that is waiting for a quorum, another node or its client therefore does not delay other requests.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Wake, Waker};

use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};
use tokio::task::JoinError;

use crate::RequestScope;
use crate::task::{Boxed, Output, Work, erase, restore};

tokio::task_local! {
    static CURRENT: Arc<Request>;
}

/// A limit that applies to each caller separately.
#[derive(Debug)]
pub struct PerCaller {
    permits: usize,
    callers: Mutex<BTreeMap<String, Weak<Semaphore>>>,
}

impl PerCaller {
    /// Creates a limit that gives each caller `permits` permits.
    pub const fn new(permits: usize) -> PerCaller {
        PerCaller {
            permits,
            callers: Mutex::new(BTreeMap::new()),
        }
    }

    /// Returns the caller's semaphore. It is dropped once no task holds or waits for one of its permits.
    pub fn of(&self, caller: &str) -> Arc<Semaphore> {
        let mut callers = self.callers.lock();
        if let Some(known) = callers.get(caller).and_then(Weak::upgrade) {
            return known;
        }
        callers.retain(|_, permits| permits.strong_count() > 0);
        let permits = Arc::new(Semaphore::new(self.permits));
        callers.insert(caller.to_owned(), Arc::downgrade(&permits));
        permits
    }
}

/// Limits how many requests can run on blocking threads at the same time.
#[derive(Debug)]
pub struct Pool {
    all: Arc<Semaphore>,
    each: PerCaller,
}

struct Request {
    /// The caller's semaphore and the pool's semaphore. They are acquired in this order, so that one caller cannot fill
    /// the pool's queue.
    slots: [Arc<Semaphore>; 2],
    woken: Notify,
    is_abandoned: AtomicBool,
}

impl Wake for Request {
    fn wake(self: Arc<Self>) {
        self.woken.notify_one();
    }
}

impl Request {
    async fn compute(self: Arc<Self>, work: Work) -> Result<Output, JoinError> {
        let [own, all] = self.slots.clone();
        // Acquiring cannot fail, because the semaphores are never closed.
        let slots = (own.acquire_owned().await, all.acquire_owned().await);
        let work = move || {
            let _slots = slots;
            CURRENT.sync_scope(self, work)
        };
        crate::blocking::spawn(Box::new(work)).await
    }
}

struct AbandonOnDrop(Arc<Request>);

impl Drop for AbandonOnDrop {
    fn drop(&mut self) {
        self.0.is_abandoned.store(true, Ordering::Relaxed);
    }
}

impl Pool {
    /// Creates a pool with `slots` slots, of which one caller may use at most `each`.
    pub fn new(slots: usize, each: usize) -> Pool {
        Pool {
            all: Arc::new(Semaphore::new(slots)),
            each: PerCaller::new(each),
        }
    }

    /// Runs `work` in the pool on behalf of `caller`. If the returned future is dropped, `work` is not polled again,
    /// and the check from [`abandonment`] returns true.
    pub async fn run<F>(&self, caller: &str, work: F) -> F::Output
    where
        F: Future<Output: Send + 'static> + Send + 'static,
    {
        let request = Arc::new(Request {
            slots: [self.each.of(caller), self.all.clone()],
            woken: Notify::new(),
            is_abandoned: AtomicBool::new(false),
        });
        let _abandon = AbandonOnDrop(request.clone());
        let mut work: Boxed<F::Output> = Box::pin(RequestScope::inherit(work));
        loop {
            let waker = Waker::from(request.clone());
            let poll = move || match work.as_mut().poll(&mut Context::from_waker(&waker)) {
                Poll::Ready(output) => Ok(output),
                Poll::Pending => Err(work),
            };
            let polled = request.clone().compute(erase(poll)).await;
            work = match polled.map(restore::<Result<F::Output, Boxed<F::Output>>>) {
                Ok(Ok(output)) => return output,
                Ok(Err(work)) => work,
                Err(error) => match error.try_into_panic() {
                    Ok(panic) => std::panic::resume_unwind(panic),
                    // The runtime is shutting down, and will drop this task.
                    Err(_) => return std::future::pending().await,
                },
            };
            request.woken.notified().await;
        }
    }
}

/// Like [`crate::blocking`], but if it is called from a pooled request, the work counts against the pool's limits.
///
/// # Errors
/// Fails if `work` panicked, or if the runtime is shutting down.
pub async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, JoinError> {
    in_slot(erase(work)).await.map(restore)
}

fn in_slot(work: Work) -> Boxed<Result<Output, JoinError>> {
    Box::pin(async move {
        match CURRENT.try_with(Arc::clone) {
            // Acquire the slot in a separate task to avoid a deadlock. The request itself could only use a granted slot
            // when it is next polled, and that poll needs another slot.
            Ok(request) => tokio::spawn(RequestScope::inherit(request.compute(work))).await?,
            Err(_) => crate::blocking::spawn(work).await,
        }
    })
}

/// Returns a function that checks whether the caller has abandoned the current request. In tasks that the request has
/// spawned, the function always returns false.
pub fn abandonment() -> impl Fn() -> bool {
    let request = CURRENT.try_with(Arc::clone).ok();
    move || {
        request
            .as_ref()
            .is_some_and(|request| request.is_abandoned.load(Ordering::Relaxed))
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::{mpsc, oneshot};
    use tokio::task::JoinHandle;

    use super::*;

    /// A request that computes until its caller has gone, and says when it begins and ends.
    fn spin(
        pool: &Arc<Pool>,
        caller: &'static str,
        events: &mpsc::UnboundedSender<String>,
    ) -> JoinHandle<()> {
        let (pool, events) = (pool.clone(), events.clone());
        let work = async move {
            let is_abandoned = abandonment();
            drop(events.send(format!("{caller} begins")));
            while !is_abandoned() {
                std::thread::sleep(std::time::Duration::from_millis(1));
            }
            drop(events.send(format!("{caller} ends")));
        };
        tokio::spawn(async move { pool.run(caller, work).await })
    }

    // The test's runtime has one thread, which a request on it would block.
    #[tokio::test]
    async fn a_caller_gets_only_its_share_and_its_work_stops_when_it_goes() {
        let pool = Arc::new(Pool::new(2, 1));
        let (events, mut seen) = mpsc::unbounded_channel();
        let first = spin(&pool, "ann", &events);
        assert_eq!(seen.recv().await.unwrap(), "ann begins");
        let _second = spin(&pool, "ann", &events);
        let other = spin(&pool, "bob", &events);
        assert_eq!(seen.recv().await.unwrap(), "bob begins");
        let _queued = spin(&pool, "eve", &events);
        for (gone, expected) in [
            (other, ["bob ends", "eve begins"]),
            (first, ["ann ends", "ann begins"]),
        ] {
            gone.abort();
            for event in expected {
                assert_eq!(seen.recv().await.unwrap(), event);
            }
        }
    }

    #[tokio::test]
    async fn a_request_that_waits_holds_no_slot_and_keeps_its_scope() {
        let pool = Pool::new(1, 1);
        let (sender, receiver) = oneshot::channel();
        let waiting = pool.run("ann", async {
            let id = RequestScope::current().map(|scope| scope.id().to_owned());
            (id, receiver.await, blocking(|| 2).await.unwrap())
        });
        let waiting = RequestScope::named("r-1").unwrap().run(waiting);
        let (outcome, _) = tokio::join!(waiting, pool.run("ann", async { sender.send(1) }));
        assert_eq!(outcome, (Some("r-1".to_owned()), Ok(1), 2));
    }
}
