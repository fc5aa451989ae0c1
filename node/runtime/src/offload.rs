//! Runs administrative requests off the async threads, a few at a time. See decision 69.
//!
//! Each poll of a request runs on a blocking thread. A request holds a slot only while it computes, so one that waits for a
//! quorum, another node or its client keeps nobody else waiting.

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
    /// `permits` for each caller.
    pub const fn new(permits: usize) -> PerCaller {
        PerCaller {
            permits,
            callers: Mutex::new(BTreeMap::new()),
        }
    }

    /// The caller's permits. They are forgotten once nobody holds or awaits one.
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

/// Slots for requests that compute at the same time.
#[derive(Debug)]
pub struct Pool {
    all: Arc<Semaphore>,
    each: PerCaller,
}

struct Request {
    /// The caller's, then the pool's: a caller queues for the pool with no more than its share.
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
        // They are never closed.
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
    /// `slots` in all, of which one caller gets at most `each`.
    pub fn new(slots: usize, each: usize) -> Pool {
        Pool {
            all: Arc::new(Semaphore::new(slots)),
            each: PerCaller::new(each),
        }
    }

    /// Runs `work` for `caller`. If the result is dropped, `work` is not polled again, and [`abandonment`] reports it.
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

/// [`crate::blocking`], in a slot of the current request if there is one.
///
/// # Errors
/// `work` panicked, or the runtime is shutting down.
pub async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, JoinError> {
    in_slot(erase(work)).await.map(restore)
}

fn in_slot(work: Work) -> Boxed<Result<Output, JoinError>> {
    Box::pin(async move {
        match CURRENT.try_with(Arc::clone) {
            // In a task: a slot that was granted to the request itself would wait for a poll, which needs a slot.
            Ok(request) => tokio::spawn(RequestScope::inherit(request.compute(work))).await?,
            Err(_) => crate::blocking::spawn(work).await,
        }
    })
}

/// Tells whether the caller of the current request has gone. Tasks that the request has spawned have no caller.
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
