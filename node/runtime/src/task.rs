//! Tasks whose types are erased. tokio's code for a task is compiled again for each type of work and of output, in every crate
//! that awaits it. See decision 70.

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

/// The outcome of a task, as from a [`JoinHandle`]. The task goes on when this is dropped.
#[derive(Debug)]
pub struct Task<T> {
    handle: JoinHandle<Output>,
    output: PhantomData<fn() -> T>,
}

impl<T> Task<T> {
    /// The output of `handle` must be a `T`.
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

/// The value that [`erase`] has boxed.
pub(crate) fn restore<T: 'static>(output: Output) -> T {
    match output.downcast() {
        Ok(value) => *value,
        Err(_) => unreachable!("a task returned another type than it was started with"),
    }
}
