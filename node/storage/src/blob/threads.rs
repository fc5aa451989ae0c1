//! Threads for what waits for the disk of the blobs.
//!
//! A disk that hangs keeps every thread that works on it, and a process has only so many. Consensus takes some of the same
//! for its log and its state, which may be on another disk: a leader that found none left would lead on and apply nothing.

use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::task::JoinError;

/// Most of the 512 that tokio starts.
const THREADS: usize = 384;

static FREE: Semaphore = Semaphore::const_new(THREADS);

/// The right to one of them.
pub(super) type Turn = Option<SemaphorePermit<'static>>;

/// Waits until one is free.
pub(super) async fn turn() -> Turn {
    // Never closed.
    FREE.acquire().await.ok()
}

/// Runs `job` on one, to its end, whoever waits for it.
pub(super) fn start<T: Send + 'static>(
    turn: Turn,
    job: impl FnOnce() -> T + Send + 'static,
) -> runtime::Task<T> {
    runtime::blocking(move || {
        let _turn = turn;
        job()
    })
}

/// Runs `job` on one and waits for it.
pub(super) async fn run<T: Send + 'static>(
    job: impl FnOnce() -> T + Send + 'static,
) -> Result<T, JoinError> {
    let _wait = runtime::Awaited::Disk.begin();
    start(turn().await, job).await
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn jobs_that_hang_leave_threads_for_others() {
        let is_over = Arc::new(AtomicBool::new(false));
        for _ in 0..2 * THREADS {
            let is_over = Arc::clone(&is_over);
            drop(tokio::spawn(run(move || {
                while !is_over.load(Ordering::Relaxed) {
                    std::thread::sleep(Duration::from_millis(5));
                }
            })));
        }
        while FREE.available_permits() > 0 {
            tokio::task::yield_now().await;
        }
        let other = runtime::blocking(|| ());
        let found = tokio::time::timeout(Duration::from_secs(60), other).await;
        is_over.store(true, Ordering::Relaxed);
        assert!(found.is_ok(), "no thread is left");
        run(|| ()).await.expect("one is free again");
    }
}
