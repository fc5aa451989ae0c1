//! Answers that carry something until the last byte of their body is sent.

use std::pin::Pin;
use std::task::{Context, Poll};

use axum::body::{Body, Bytes, HttpBody};
use axum::response::Response;
use http_body::{Frame, SizeHint};
use runtime::RequestScope;

/// What a body can carry.
pub trait Carried: Unpin + Send + 'static {
    /// Has a frame made.
    fn around<T>(&self, make: impl FnOnce() -> T) -> T {
        make()
    }

    /// Sees the length of each frame.
    fn count(&mut self, _bytes: usize) {}

    /// Is called after each poll of the body, with true if the poll returned `Pending`.
    fn polled(&mut self, _is_pending: bool) {}

    /// Sees the error that ends the body.
    fn fail(&mut self, _error: &axum::Error) {}
}

impl Carried for runtime::trace::Span {}

/// Frames are made as part of the request.
impl Carried for RequestScope {
    fn around<T>(&self, make: impl FnOnce() -> T) -> T {
        self.enter(make)
    }
}

/// `response`, whose body carries `carried`.
pub fn carry(carried: impl Carried, response: Response) -> Response {
    response.map(|body| wrap(carried, body))
}

/// `body`, carrying `carried` unless it is empty.
pub fn wrap(carried: impl Carried, body: Body) -> Body {
    if body.is_end_stream() {
        return body;
    }
    Body::new(Carrying { body, carried })
}

/// A body that hands its frames on as they are: placeholders of files are known by their address.
struct Carrying<C> {
    body: Body,
    carried: C,
}

impl<C: Carried> HttpBody for Carrying<C> {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let Carrying { body, carried } = &mut *self;
        let polled = carried.around(|| Pin::new(body).poll_frame(context));
        carried.polled(polled.is_pending());
        match &polled {
            Poll::Ready(Some(Ok(frame))) => carried.count(frame.data_ref().map_or(0, Bytes::len)),
            Poll::Ready(Some(Err(error))) => carried.fail(error),
            Poll::Ready(None) | Poll::Pending => {}
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
