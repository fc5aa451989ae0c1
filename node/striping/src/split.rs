//! Splits a body into pieces, and sends each piece on whichever connection is ready first.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::{Stream, stream};
use http_body_util::{BodyExt as _, StreamBody};
use proto::stripe::Piece;
use tokio::sync::{Mutex, mpsc};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;

use crate::broken;

const PIECE_MAX_BYTES: usize = 512 << 10;
/// An additional connection is released after being idle for this long. A client may pause an upload indefinitely, and
/// must not tie up the memory budget meanwhile.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// The idle timeout of the last additional connection, after which the transfer fails and the caller must resume it.
/// The body cannot move back to its original connection, because data sent there carries no offsets.
const LAST_IDLE_TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) struct Splitter {
    pieces: Mutex<mpsc::Receiver<Piece>>,
    is_striped: AtomicBool,
    /// Cancelled when one of the connections fails, since pieces of the body may then have been lost.
    pub(crate) failed: CancellationToken,
}

/// Prepares `body` for striping. The returned body carries the data until the first stripe is added, and it always
/// carries the trailers. Once a stripe has been added, the remaining data goes through the `Splitter`.
pub(crate) fn split(body: Body) -> (Body, Arc<Splitter>) {
    let (queue, pieces) = mpsc::channel(1);
    let splitter = Arc::new(Splitter {
        pieces: Mutex::new(pieces),
        is_striped: AtomicBool::new(false),
        failed: CancellationToken::new(),
    });
    let start = (body, queue, splitter.clone(), 0);
    let frames = stream::try_unfold(
        start,
        |(mut body, queue, splitter, mut offset_bytes)| async move {
            while let Some(mut frame) = body.frame().await.transpose()? {
                let Some(data) = frame
                    .data_mut()
                    .filter(|_| splitter.is_striped.load(Ordering::Acquire))
                else {
                    offset_bytes += frame.data_ref().map_or(0, |data| data.len() as u64);
                    return Ok(Some((frame, (body, queue, splitter, offset_bytes))));
                };
                while !data.is_empty() {
                    let piece = Piece {
                        offset_bytes,
                        bytes: data.split_to(data.len().min(PIECE_MAX_BYTES)),
                    };
                    offset_bytes += piece.bytes.len() as u64;
                    queue.send(piece).await.map_err(|_| broken())?;
                }
            }
            Ok::<_, Status>(None)
        },
    );
    (
        failing_with(splitter.failed.clone(), Body::new(StreamBody::new(frames))),
        splitter,
    )
}

pub(crate) fn failing_with(failed: CancellationToken, body: Body) -> Body {
    let frames = stream::try_unfold((failed, body), |(failed, mut body)| async move {
        let frame = failed
            .run_until_cancelled(body.frame())
            .await
            .ok_or_else(broken)?;
        Ok::<_, Status>(frame.transpose()?.map(|frame| (frame, (failed, body))))
    });
    Body::new(StreamBody::new(frames))
}

impl Splitter {
    /// Returns the stream of pieces to send on a new connection. The receiver must already have registered that
    /// connection.
    pub(crate) fn add_stripe(self: Arc<Self>) -> impl Stream<Item = Piece> + Send + use<> {
        let is_first = !self.is_striped.swap(true, Ordering::AcqRel);
        let idle = if is_first {
            LAST_IDLE_TIMEOUT
        } else {
            IDLE_TIMEOUT
        };
        stream::unfold(self, move |splitter| async move {
            let piece = timeout(idle, async { splitter.pieces.lock().await.recv().await }).await;
            if is_first && piece.is_err() {
                splitter.failed.cancel();
            }
            Some((piece.ok()??, splitter))
        })
    }
}
