//! Accepts TCP connections and serves HTTP on them.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use futures::FutureExt as _;
use http::Request;
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use hyper_util::server::graceful::{GracefulShutdown, Watcher};
use responses::carried;
use tls::Tls;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use super::idle::Activity;
use super::peer::Peer;
use super::proxy_protocol::{self, Proxies};
use super::read_buffer::{LimitedReader, ReadBuffers};
use super::refuse::{Refusals, starts_tls};
use super::routes::Routes;
use super::send_file::{FileQueue, FileStream};

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// The limits and timeouts of the server's connections.
#[derive(Clone, Copy, Debug)]
pub struct ServeOptions {
    /// The maximum number of open connections. Further connections are refused with 503.
    pub connections_max: usize,
    /// The total memory, in bytes, that all connections may use for large read buffers.
    pub read_buffers_bytes: usize,
    /// The total memory, in bytes, for HTTP/2 connections with a large window and many streams. Further connections
    /// get a small window and few streams.
    pub multiplexing_bytes: usize,
    /// The maximum size of a request's head (its request line and headers), in bytes.
    pub header_max_bytes: usize,
    /// How long a client may take to send all headers of a request. For the first request on a connection, the time is
    /// counted from when the connection is accepted.
    pub header_timeout: Duration,
    /// How long in-flight requests may continue after the server is told to stop.
    pub drain: Duration,
}

/// The maximum number of headers in an HTTP/1 request. hyper enforces this limit.
const HEADERS_MAX: usize = 128;
/// The maximum size of one connection's read buffer. It is large enough that an upload arrives in a few large frames.
const READ_BUFFER_BYTES: usize = 512 * 1024;
/// The maximum number of concurrent requests on one HTTP/2 connection.
const STREAMS_MAX: u32 = 128;
/// The memory that is reserved for an HTTP/2 connection with [`STREAMS_MAX`] streams and their unread bodies.
const MULTIPLEXING_BYTES: usize = 4 << 20;
/// The receive windows of an HTTP/2 connection and of each stream. Five paused uploads leave room for other requests.
const WINDOW_BYTES: u32 = 3 << 20;
const STREAM_WINDOW_BYTES: u32 = 512 << 10;
/// The limits of an HTTP/2 connection that gets no such reservation.
const FRUGAL_STREAMS_MAX: u32 = 8;
const FRUGAL_WINDOW_BYTES: u32 = 65_535;
/// A connection is closed if its client accepts no response data for this many milliseconds (`TCP_USER_TIMEOUT`). The
/// client is then assumed to be gone, even if its machine still responds at the TCP level.
const STALL_MS: u32 = 600_000;
/// The timeout for receiving a connection's first byte. The same timeout applies again to the TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to pause after `accept` has failed. Such a failure means that the process has run out of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// The TLS configuration of a listener.
#[derive(Clone)]
pub struct Https {
    /// The TLS server that performs the handshakes.
    pub tls: Arc<Tls>,
    /// The routes for connections that send plain HTTP instead of starting a TLS handshake.
    pub plain: Router,
}

/// Serves plain HTTP until `stop` is cancelled. In-flight requests then have up to `options.drain` to finish.
pub async fn serve(
    listener: TcpListener,
    router: Router,
    options: ServeOptions,
    stop: CancellationToken,
) {
    serve_either(listener, router, None, options, stop).await;
}

/// Like [`serve`], but also serves TLS if `https` is given.
pub async fn serve_either(
    listener: TcpListener,
    router: Router,
    https: Option<Https>,
    options: ServeOptions,
    stop: CancellationToken,
) {
    serve_behind(
        Proxies::default(),
        listener,
        router.into(),
        https,
        options,
        stop,
    )
    .await;
}

/// Like [`serve_either`], but also accepts the PROXY protocol from `proxies`.
pub(crate) async fn serve_behind(
    proxies: Proxies,
    listener: TcpListener,
    router: Routes,
    https: Option<Https>,
    options: ServeOptions,
    stop: CancellationToken,
) {
    let graceful = GracefulShutdown::new();
    let places = Arc::new(Semaphore::new(options.connections_max));
    if let Some(outcomes) = router.front.as_ref().and_then(|front| front.outcomes.get()) {
        outcomes.connections().places.get_or_init(|| places.clone());
    }
    let refusals = Refusals::new(
        router.clone(),
        https.as_ref().map(|https| https.tls.clone()),
    );
    let server = Arc::new(Server {
        builder: connection_builder(options),
        frugal_builder: frugal(connection_builder(options)),
        multiplexing: Arc::new(Semaphore::new(
            options.multiplexing_bytes / MULTIPLEXING_BYTES,
        )),
        buffers: ReadBuffers::new(options.read_buffers_bytes),
        header_timeout: options.header_timeout,
        router,
        https,
        proxies,
        stop: stop.clone(),
    });
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = stop.cancelled() => break,
        };
        let (stream, address) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, "failed to accept a connection");
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        let peer = Peer::plain(address.ip());
        let is_proxy = server.proxies.trusts(peer.address);
        let Ok(place) = places.clone().try_acquire_owned() else {
            refusals.refuse(stream, peer.address, is_proxy).await;
            continue;
        };
        let (server, watcher) = (server.clone(), graceful.watcher());
        #[expect(
            clippy::disallowed_methods,
            reason = "the watcher tracks the connection"
        )]
        tokio::spawn(async move {
            if let Err(error) = server.connection(stream, peer, is_proxy, watcher).await {
                tracing::debug!(error = %error, "connection ended early");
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

fn connection_builder(options: ServeOptions) -> Builder<TokioExecutor> {
    let mut builder = Builder::new(TokioExecutor::new());
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(options.header_timeout)
        .max_headers(HEADERS_MAX)
        .max_buf_size(READ_BUFFER_BYTES.max(options.header_max_bytes))
        // `send_file` needs vectored writes, because hyper must never copy the buffers that it is given to write. For
        // the same reason, `pipeline_flush` must stay off.
        .writev(true);
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_header_list_size(u32::try_from(options.header_max_bytes).unwrap_or(u32::MAX))
        .max_concurrent_streams(STREAMS_MAX)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(WINDOW_BYTES)
        .keep_alive_interval(Duration::from_secs(30))
        // The answer to a ping waits behind all data that a proxy has buffered for a slow client.
        .keep_alive_timeout(Duration::from_millis(STALL_MS.into()));
    builder
}

fn frugal(mut builder: Builder<TokioExecutor>) -> Builder<TokioExecutor> {
    builder
        .http2()
        .max_concurrent_streams(FRUGAL_STREAMS_MAX)
        .initial_stream_window_size(FRUGAL_WINDOW_BYTES / 2)
        .initial_connection_window_size(FRUGAL_WINDOW_BYTES);
    builder
}

/// The settings and state that all connections of one listener share.
struct Server {
    builder: Builder<TokioExecutor>,
    frugal_builder: Builder<TokioExecutor>,
    multiplexing: Arc<Semaphore>,
    buffers: ReadBuffers,
    header_timeout: Duration,
    router: Routes,
    https: Option<Https>,
    proxies: Proxies,
    stop: CancellationToken,
}

impl Server {
    async fn connection(
        &self,
        mut stream: TcpStream,
        mut peer: Peer,
        is_proxy: bool,
        watcher: Watcher,
    ) -> Result<(), BoxError> {
        // Disable Nagle's algorithm, so that small responses do not wait for a full TCP segment.
        if let Err(error) = stream.set_nodelay(true) {
            tracing::debug!(%error, "failed to set TCP_NODELAY");
        }
        if let Err(error) = rustix::net::sockopt::set_tcp_user_timeout(&stream, STALL_MS) {
            tracing::debug!(%error, "failed to set TCP_USER_TIMEOUT");
        }
        if is_proxy
            && let Some(client) = self
                .in_handshake(proxy_protocol::client(&mut stream))
                .await?
        {
            peer = Peer::plain(client);
        }
        let router = match &self.https {
            None => &self.router,
            Some(https) if self.in_handshake(starts_tls(&stream)).await? => {
                return Box::pin(self.secure(&https.tls, stream, peer, watcher)).await;
            }
            Some(https) => {
                if !is_proxy {
                    self.proxies.refuse_header(&stream, peer.address).await?;
                }
                &Routes::from(https.plain.clone())
            }
        };
        let queue = FileQueue::default();
        let stream = FileStream::new(stream, queue.clone(), self.buffers.limit());
        self.speak(stream, router, peer, Some(queue), watcher).await
    }

    async fn secure(
        &self,
        tls: &Tls,
        stream: TcpStream,
        peer: Peer,
        watcher: Watcher,
    ) -> Result<(), BoxError> {
        let Some(accepted) = self.in_handshake(Box::pin(tls.accept(stream))).await? else {
            return Ok(());
        };
        let peer = Peer {
            is_tls: true,
            certificate: accepted.client.map(Arc::new),
            ..peer
        };
        let chain = accepted.stream.get_ref().1.peer_certificates();
        let chain = chain.unwrap_or_default().to_vec();
        let (reader, writer) = tokio::io::split(accepted.stream);
        let limit = self.buffers.limit();
        let stream = tokio::io::join(LimitedReader { reader, limit }, writer);
        tokio::select! {
            biased;
            () = tls.distrusts(&chain) => Err("the client's certificate is no longer trusted".into()),
            ended = self.speak(stream, &self.router, peer, None, watcher) => ended,
        }
    }

    async fn in_handshake<T>(
        &self,
        step: impl Future<Output = std::io::Result<T>>,
    ) -> Result<T, BoxError> {
        let step = tokio::time::timeout(HANDSHAKE_TIMEOUT.min(self.header_timeout), step);
        Ok(self
            .stop
            .run_until_cancelled(step)
            .await
            .ok_or("shutting down")???)
    }

    async fn speak(
        &self,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        router: &Routes,
        peer: Peer,
        queue: Option<FileQueue>,
        // The server waits for every watcher to be dropped before it stops.
        _watcher: Watcher,
    ) -> Result<(), BoxError> {
        let activity = Activity::new();
        let (router, requests) = (router.clone(), activity.clone());
        // The window is set before the protocol is known, so an HTTP/1 connection returns its permit at its first request.
        let permit = self.multiplexing.clone().try_acquire_owned().ok();
        let builder = permit
            .as_ref()
            .map_or(&self.frugal_builder, |_| &self.builder);
        let permit = parking_lot::Mutex::new(permit);
        let service = hyper::service::service_fn(move |request: Request<Incoming>| {
            if request.version() != http::Version::HTTP_2 {
                permit.lock().take();
            }
            let busy = requests.begin(request.version());
            let mut request = request.map(Body::new);
            request.extensions_mut().insert(peer.clone());
            if let Some(queue) = &queue {
                request.extensions_mut().insert(queue.clone());
            }
            router.call(request).map(|response| {
                Ok::<_, Infallible>(match busy {
                    Some(busy) => carried::carry(busy, response),
                    None => response,
                })
            })
        });
        let connection = builder.serve_connection(TokioIo::new(stream), service);
        let mut connection = pin!(connection.into_owned());
        // Use a child cancellation token, so that connections do not contend for the lock inside the server's token.
        let stop = self.stop.child_token();
        tokio::select! {
            ended = &mut connection => return ended,
            () = stop.cancelled() => {}
            () = activity.idle_for(self.header_timeout) => {
                if !activity.has_been_used() {
                    return Err("timed out waiting for a request".into());
                }
            }
        }
        // On HTTP/2 this sends GOAWAY, so a request that is already on its way is served or safely retried.
        connection.as_mut().graceful_shutdown();
        connection.await
    }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "tests spawn tasks")]
mod tests {
    use std::io::{ErrorKind, Read as _, Write as _};

    use super::*;

    /// Both versions of HTTP may begin with a "P".
    #[tokio::test(flavor = "multi_thread")]
    async fn a_connection_that_asks_nothing_is_closed() {
        let options = ServeOptions {
            connections_max: 8,
            multiplexing_bytes: 16 << 20,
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
            let read = runtime::blocking(move || {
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
