//! Runs work that blocks on disk I/O or uses the CPU for a long time.

use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use crate::DryRun;
use crate::task::{Output, Task, Work, erase};

/// Runs `work` on a blocking thread. It runs to completion even if the returned task is dropped.
pub fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Task<T> {
    Task::new(spawn(erase(work)))
}

#[expect(
    clippy::disallowed_methods,
    reason = "this is the wrapper that all other code uses instead of spawn_blocking"
)]
pub(crate) fn spawn(work: Work) -> JoinHandle<Output> {
    let work = DryRun::inherit_blocking(work);
    #[cfg(feature = "simulation")]
    if inline::is_on() {
        return tokio::spawn(async move { work() });
    }
    tokio::task::spawn_blocking(work)
}

/// Creates a channel for [`blocking`] work to fill with [`blocking_send`]. It buffers at most `ahead` items.
pub fn blocking_channel<T>(ahead: usize) -> (mpsc::Sender<T>, mpsc::Receiver<T>) {
    #[cfg(feature = "simulation")]
    if inline::is_on() {
        // In a simulation, the reader cannot run until the work has finished, so a full channel would deadlock.
        return mpsc::channel(tokio::sync::Semaphore::MAX_PERMITS);
    }
    mpsc::channel(ahead)
}

/// Sends an item to a [`blocking_channel`], and blocks while the channel is full.
///
/// # Errors
/// Fails if the receiver was dropped.
pub fn blocking_send<T>(
    sender: &mpsc::Sender<T>,
    item: T,
) -> Result<(), mpsc::error::SendError<T>> {
    match sender.try_send(item) {
        Ok(()) => Ok(()),
        Err(refused) => sender.blocking_send(refused.into_inner()),
    }
}

/// Runs blocking work as async tasks in simulations, because threads would finish in a nondeterministic order.
#[cfg(feature = "simulation")]
pub(crate) mod inline {
    use std::cell::Cell;

    thread_local! {
        static IS_ON: Cell<bool> = const { Cell::new(false) };
    }

    /// Makes all [`blocking`](crate::blocking) work that the current thread starts after this call run as an async
    /// task.
    pub fn block_inline() {
        IS_ON.set(true);
    }

    pub(super) fn is_on() -> bool {
        IS_ON.get()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn produce() -> (std::thread::ThreadId, Vec<u32>) {
        let (sender, mut receiver) = blocking_channel(1);
        let producer = blocking(move || {
            (0..5).for_each(|item| blocking_send(&sender, item).unwrap());
            std::thread::current().id()
        });
        let mut items = Vec::new();
        while let Some(item) = receiver.recv().await {
            items.push(item);
        }
        (producer.await.unwrap(), items)
    }

    #[tokio::test]
    async fn a_producer_runs_on_another_thread_and_waits_for_its_reader() {
        let (thread, items) = produce().await;
        assert_ne!(thread, std::thread::current().id());
        assert_eq!(items, [0, 1, 2, 3, 4]);
    }

    #[cfg(feature = "simulation")]
    #[tokio::test]
    async fn an_inline_producer_needs_no_thread() {
        inline::block_inline();
        let (thread, items) = produce().await;
        assert_eq!(thread, std::thread::current().id());
        assert_eq!(items, [0, 1, 2, 3, 4]);
    }
}
