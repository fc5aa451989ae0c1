//! Reassembles a body from the pieces received on several connections. Pieces that arrive early wait in their
//! connection's flow control window, which limits memory use.

use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures::{Stream, StreamExt as _};
use http_body::Frame;
use proto::stripe::Piece;
use tokio::sync::mpsc;
use tonic::Status;
use tonic::body::Body;

use crate::broken;

#[derive(Clone)]
pub(crate) struct Merger(mpsc::UnboundedSender<Stripe>);

/// Feeds the pieces from one connection into the merged body. The body does not end until every `Inlet` is dropped.
pub(crate) struct Inlet(mpsc::Sender<Result<Piece, Status>>);

struct Stripe {
    pieces: mpsc::Receiver<Result<Piece, Status>>,
    next: Option<Piece>,
}

struct Merged {
    /// The body on the call's original connection, or `None` once it has ended.
    own: Option<Body>,
    trailers: Option<Frame<Bytes>>,
    added: mpsc::UnboundedReceiver<Stripe>,
    stripes: Vec<Stripe>,
    offset_bytes: u64,
}

pub(crate) fn merge(body: Body) -> (Body, Merger) {
    let (merger, added) = mpsc::unbounded_channel();
    (
        Body::new(Merged {
            own: Some(body),
            trailers: None,
            added,
            stripes: Vec::new(),
            offset_bytes: 0,
        }),
        Merger(merger),
    )
}

impl Merger {
    pub(crate) fn add_stripe(&self) -> Option<Inlet> {
        let (inlet, pieces) = mpsc::channel(1);
        self.0
            .send(Stripe { pieces, next: None })
            .ok()
            .map(|()| Inlet(inlet))
    }
}

impl Inlet {
    /// Forwards `pieces` to the merged body, until the stream ends or the body is dropped.
    pub(crate) async fn feed(self, pieces: impl Stream<Item = Result<Piece, Status>>) {
        let mut pieces = pin!(pieces.take_until(self.0.closed()));
        while let Ok(slot) = self.0.reserve().await
            && let Some(piece) = pieces.next().await
        {
            slot.send(piece);
        }
    }
}

impl Merged {
    /// Returns the piece at the current offset, if one of the additional connections has received it.
    fn poll_stripes(&mut self, context: &mut Context<'_>) -> Result<Option<Bytes>, Status> {
        while let Poll::Ready(Some(stripe)) = self.added.poll_recv(context) {
            self.stripes.push(stripe);
        }
        for index in (0..self.stripes.len()).rev() {
            let stripe = &mut self.stripes[index];
            if stripe.next.is_none()
                && let Poll::Ready(piece) = stripe.pieces.poll_recv(context)
            {
                let Some(piece) = piece else {
                    self.stripes.swap_remove(index);
                    continue;
                };
                stripe.next = Some(piece.map_err(|_| broken())?);
            }
            if let Some(piece) = stripe
                .next
                .take_if(|piece| piece.offset_bytes == self.offset_bytes)
            {
                return Ok(Some(piece.bytes));
            }
        }
        Ok(None)
    }
}

impl http_body::Body for Merged {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let data = loop {
            if let Some(data) = self.poll_stripes(context)? {
                break data;
            } else if let Some(own) = &mut self.own {
                match ready!(Pin::new(own).poll_frame(context))
                    .transpose()?
                    .map(Frame::into_data)
                {
                    Some(Ok(data)) => break data,
                    end => (self.own, self.trailers) = (None, end.and_then(Result::err)),
                }
            } else if !self.added.is_empty()
                || self.stripes.iter().any(|stripe| stripe.next.is_none())
            {
                return Poll::Pending;
            } else if self.stripes.is_empty() {
                return Poll::Ready(self.trailers.take().map(Ok));
            } else {
                return Poll::Ready(Some(Err(broken())));
            }
        };
        self.offset_bytes += data.len() as u64;
        Poll::Ready(Some(Ok(Frame::data(data))))
    }
}
