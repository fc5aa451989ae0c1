//! Limits how many connections have a large read buffer.
//!
//! hyper doubles a connection's buffer whenever a read fills it, and keeps the buffer while the connection stalls. A
//! connection must therefore acquire one of a fixed number of slots before its buffer may grow. Until then, its reads
//! are kept too short to fill a 64 KiB buffer.

use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncReadExt as _, ReadBuf};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The memory budgeted for one connection with a large read buffer, including the body frame that its request may still
/// hold.
const SLOT_BYTES: usize = 1 << 20;
const SHORT_READ_BYTES: usize = 48 << 10;

/// The server-wide pool of permits for large read buffers.
#[derive(Clone)]
pub(super) struct ReadBuffers(Arc<Semaphore>);

impl ReadBuffers {
    pub(super) fn new(total_bytes: usize) -> ReadBuffers {
        ReadBuffers(Arc::new(Semaphore::new(total_bytes / SLOT_BYTES)))
    }

    pub(super) fn limit(&self) -> ReadLimit {
        ReadLimit {
            slots: self.0.clone(),
            slot: None,
        }
    }
}

/// Keeps one connection's reads short until it acquires a permit for a large buffer.
pub(super) struct ReadLimit {
    slots: Arc<Semaphore>,
    slot: Option<OwnedSemaphorePermit>,
}

impl ReadLimit {
    pub(super) fn poll_read(
        &mut self,
        stream: Pin<&mut impl AsyncRead>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.slot.is_some() || buffer.remaining() <= SHORT_READ_BYTES {
            return stream.poll_read(context, buffer);
        }
        let mut short = pin!(stream.take(SHORT_READ_BYTES as u64));
        ready!(short.as_mut().poll_read(context, buffer))?;
        if short.limit() == 0 {
            self.slot = self.slots.clone().try_acquire_owned().ok();
        }
        Poll::Ready(Ok(()))
    }
}

/// The read half of a TLS connection, with a [`ReadLimit`] applied.
pub(super) struct LimitedReader<R> {
    pub(super) reader: R,
    pub(super) limit: ReadLimit,
}

impl<R: AsyncRead + Unpin> AsyncRead for LimitedReader<R> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let LimitedReader { reader, limit } = &mut *self;
        limit.poll_read(Pin::new(reader), context, buffer)
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;

    fn read(limit: &mut ReadLimit) -> usize {
        let mut bytes = vec![0; SLOT_BYTES];
        let mut buffer = ReadBuf::new(&mut bytes);
        let mut context = Context::from_waker(Waker::noop());
        let stream = pin!(tokio::io::repeat(1));
        assert!(
            limit
                .poll_read(stream, &mut context, &mut buffer)
                .is_ready()
        );
        buffer.filled().len()
    }

    #[test]
    fn only_a_connection_with_a_slot_gets_long_reads() {
        let buffers = ReadBuffers::new(SLOT_BYTES);
        let (mut first, mut second) = (buffers.limit(), buffers.limit());
        assert_eq!(
            [read(&mut first), read(&mut first)],
            [SHORT_READ_BYTES, SLOT_BYTES]
        );
        assert_eq!(
            [read(&mut second), read(&mut second)],
            [SHORT_READ_BYTES; 2]
        );
        drop(first);
        assert_eq!(
            [read(&mut second), read(&mut second)],
            [SHORT_READ_BYTES, SLOT_BYTES]
        );
    }
}
