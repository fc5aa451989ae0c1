//! Accepting connections and speaking HTTP on them.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use http::Request;
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use hyper_util::server::graceful::{GracefulConnection, GracefulShutdown};
use hyper_util::service::TowerToHyperService;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tower::ServiceExt;

use super::read_buffer::{ReadBuffers, ReadLimit};
use super::refuse::Refusals;
use super::send_file::{FileQueue, FileStream};

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Bounds of the connections.
#[derive(Clone, Copy, Debug)]
pub struct ServeOptions {
    /// More connections are refused with 503.
    pub connections_max: usize,
    /// Memory for the large read buffers of all connections.
    pub read_buffers_bytes: usize,
    /// Largest head of a request.
    pub header_max_bytes: usize,
    /// A head must be complete within this time, the first one counted from when the connection is accepted.
    pub header_timeout: Duration,
    /// How long requests in flight may go on after `stop`.
    pub drain: Duration,
}

/// hyper refuses more headers than this by itself.
const HEADERS_MAX: usize = 128;
/// Read buffer of one connection: large enough that an upload arrives in few, large frames.
const READ_BUFFER_BYTES: usize = 512 * 1024;
/// Concurrent requests on one HTTP/2 connection.
const STREAMS_MAX: u32 = 128;
/// A client that takes nothing of its answer for this long is gone, though its machine may still say that it listens.
const STALL_MS: u32 = 600_000;
/// Pause after a failed accept, which means that file descriptors ran out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// Serves until `stop`, then lets requests in flight finish within the drain time.
pub async fn serve(
    listener: TcpListener,
    router: Router,
    options: ServeOptions,
    stop: CancellationToken,
) {
    let builder = Arc::new(connection_builder(options));
    let graceful = GracefulShutdown::new();
    let places = Arc::new(Semaphore::new(options.connections_max));
    let refusals = Refusals::new();
    let buffers = ReadBuffers::new(options.read_buffers_bytes);
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = stop.cancelled() => break,
        };
        let stream = match accepted {
            Ok((stream, _)) => stream,
            Err(error) => {
                tracing::warn!(%error, "failed to accept a connection");
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        let Ok(place) = places.clone().try_acquire_owned() else {
            refusals.refuse(stream).await;
            continue;
        };
        let asked = CancellationToken::new();
        let connection = connection(
            &builder,
            stream,
            buffers.limit(),
            router.clone(),
            asked.clone(),
        );
        let connection = graceful.watch(connection);
        tokio::spawn(async move {
            tokio::select! {
                ended = connection => {
                    if let Err(error) = ended {
                        tracing::debug!(error = %error, "connection ended early");
                    }
                }
                () = silence(asked, options.header_timeout) => {
                    tracing::debug!("connection timed out waiting for a request");
                }
            }
            drop(place);
        });
    }
    drop(listener);
    let drained = tokio::time::timeout(options.drain, graceful.shutdown()).await;
    if drained.is_err() {
        tracing::warn!("requests still in flight after the drain timeout");
    }
}

/// Completes when nothing was asked within `limit`. hyper does not count the time in which it waits for the bytes that tell
/// one version of HTTP from another: connections that never send them would take all places.
async fn silence(asked: CancellationToken, limit: Duration) {
    if tokio::time::timeout(limit, asked.cancelled()).await.is_ok() {
        std::future::pending().await
    }
}

fn connection_builder(options: ServeOptions) -> Builder<TokioExecutor> {
    let mut builder = Builder::new(TokioExecutor::new());
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(options.header_timeout)
        .max_headers(HEADERS_MAX)
        .max_buf_size(READ_BUFFER_BYTES.max(options.header_max_bytes))
        .half_close(true)
        // `send_file` depends on it: hyper must never copy what it is given to write. (`pipeline_flush` would make it.)
        .writev(true);
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_header_list_size(u32::try_from(options.header_max_bytes).unwrap_or(u32::MAX))
        .max_concurrent_streams(STREAMS_MAX)
        .keep_alive_interval(Duration::from_secs(30));
    builder
}

/// One connection; `into_owned`, so that it can be watched and spawned. Cancels `asked` when a request has come.
fn connection(
    builder: &Builder<TokioExecutor>,
    stream: TcpStream,
    reads: ReadLimit,
    router: Router,
    asked: CancellationToken,
) -> impl GracefulConnection<Error = BoxError> + Send + 'static {
    // Small answers must not wait for a full segment.
    if let Err(error) = stream.set_nodelay(true) {
        tracing::debug!(%error, "failed to set TCP_NODELAY");
    }
    if let Err(error) = rustix::net::sockopt::set_tcp_user_timeout(&stream, STALL_MS) {
        tracing::debug!(%error, "failed to set TCP_USER_TIMEOUT");
    }
    let queue = FileQueue::default();
    let stream = FileStream::new(stream, queue.clone(), reads);
    let service =
        TowerToHyperService::new(router.map_request(move |request: Request<Incoming>| {
            asked.cancel();
            let mut request = request.map(Body::new);
            request.extensions_mut().insert(queue.clone());
            request
        }));
    builder
        .serve_connection(TokioIo::new(stream), service)
        .into_owned()
}

#[cfg(test)]
mod tests {
    use std::io::{ErrorKind, Read as _, Write as _};

    use super::*;

    /// Both versions of HTTP may begin with a "P".
    #[tokio::test(flavor = "multi_thread")]
    async fn a_connection_that_asks_nothing_is_closed() {
        let options = ServeOptions {
            connections_max: 8,
            read_buffers_bytes: 0,
            header_max_bytes: 8192,
            header_timeout: Duration::from_millis(50),
            drain: Duration::from_secs(60),
        };
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let stop = CancellationToken::new();
        let server = tokio::spawn(serve(listener, Router::new(), options, stop.clone()));
        for begun in ["", "P"] {
            let read = tokio::task::spawn_blocking(move || {
                let mut stream = std::net::TcpStream::connect(address).unwrap();
                let patience = Some(Duration::from_secs(60));
                stream.set_read_timeout(patience).unwrap();
                stream.write_all(begun.as_bytes()).unwrap();
                stream.read(&mut [0])
            });
            match read.await.unwrap() {
                Ok(bytes) => assert_eq!(bytes, 0, "{begun:?} was answered"),
                // Closed before the byte was read.
                Err(error) => assert_eq!(error.kind(), ErrorKind::ConnectionReset, "{begun:?}"),
            }
        }
        stop.cancel();
        server.await.unwrap();
    }
}
