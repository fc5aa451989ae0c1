//! Type-erased tasks, which reduce compile time. Otherwise tokio's task code is compiled again for each closure and
//! output type, in every crate that awaits the task. See decision 70.

use std::any::Any;
use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::task::{JoinError, JoinHandle};

pub(crate) type Output = Box<dyn Any + Send>;
pub(crate) type Work = Box<dyn FnOnce() -> Output + Send>;
pub(crate) type Boxed<T> = Pin<Box<dyn Future<Output = T> + Send>>;

pub(crate) fn erase<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Work {
    Box::new(move || Box::new(work()))
}

/// Runs `work` in a task of its own as part of the current request, so that it goes on if the caller disconnects.
pub fn detached<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> Task<T> {
    let work: Boxed<Output> = Box::pin(async move { Box::new(work.await) as Output });
    Task::new(tokio::spawn(crate::RequestScope::inherit(work)))
}

/// A future for the result of a task, like a [`JoinHandle`]. Dropping it does not cancel the task.
#[derive(Debug)]
pub struct Task<T> {
    handle: JoinHandle<Output>,
    output: PhantomData<fn() -> T>,
}

impl<T> Task<T> {
    /// Wraps a type-erased task. The boxed output of `handle` must be a `T`.
    pub(crate) fn new(handle: JoinHandle<Output>) -> Task<T> {
        Task {
            handle,
            output: PhantomData,
        }
    }
}

impl<T: 'static> Future for Task<T> {
    type Output = Result<T, JoinError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.handle).poll(context).map_ok(restore)
    }
}

/// Downcasts an output that [`erase`] has boxed back to its original type.
pub(crate) fn restore<T: 'static>(output: Output) -> T {
    match output.downcast() {
        Ok(value) => *value,
        Err(_) => unreachable!("a task's output does not have the expected type"),
    }
}
