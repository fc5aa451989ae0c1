//! Serves a node's gRPC services on a listener.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use futures::Stream;
use futures::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tonic::transport::server::{Connected, TcpConnectInfo, TcpIncoming};
use tonic::transport::{Error, Server};
use trust::{LiveCredentials, TlsStream};

use super::greeting::greeted;

/// A gRPC server that is configured but not yet attached to a listener.
pub struct GrpcServer {
    pub(super) server: Server,
    pub(super) router: axum::Router,
    pub(super) credentials: LiveCredentials,
    pub(super) stop: CancellationToken,
}

impl GrpcServer {
    /// Returns the credentials that the listener uses for TLS handshakes.
    pub fn credentials(&self) -> LiveCredentials {
        self.credentials.clone()
    }

    /// Serves the established TLS connections from `incoming` until the node stops.
    ///
    /// # Errors
    ///
    /// Fails if the listener fails.
    pub async fn serve<S>(
        mut self,
        incoming: impl Stream<Item = io::Result<TlsStream<S>>>,
    ) -> Result<(), Error>
    where
        S: AsyncRead
            + AsyncWrite
            + Connected<ConnectInfo = TcpConnectInfo>
            + Unpin
            + Send
            + 'static,
    {
        self.server
            .add_routes(self.router.into())
            .serve_with_incoming_shutdown(incoming, self.stop.cancelled_owned())
            .await
    }
}

/// A listening socket for gRPC connections.
pub trait GrpcListener: Send {
    /// Accepts connections and serves them with `server`.
    fn serve(self: Box<Self>, server: GrpcServer) -> BoxFuture<'static, Result<(), Error>>;

    /// Returns an additional loopback address at which the listener accepts connections, if it has one.
    fn loopback_address(&self) -> Option<SocketAddr> {
        None
    }
}

/// Returns 127.0.0.1, or ::1 on a machine that has no IPv4 loopback address.
pub(crate) fn loopback_ip() -> IpAddr {
    match std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0)) {
        Err(error) if error.kind() == std::io::ErrorKind::AddrNotAvailable => {
            Ipv6Addr::LOCALHOST.into()
        }
        _ => Ipv4Addr::LOCALHOST.into(),
    }
}

/// The TCP sockets of a node's gRPC server.
pub(crate) struct GrpcSockets {
    configured: TcpListener,
    /// An additional loopback socket for the local `clusterctl`. The configured socket becomes unreachable if the
    /// machine loses that IP address.
    loopback: Option<TcpListener>,
}

impl GrpcSockets {
    /// Wraps the `configured` listener. Also listens on a free loopback port, unless that listener is bound to a loopback
    /// address or accepts connections at 127.0.0.1.
    pub(crate) async fn around(configured: TcpListener) -> GrpcSockets {
        let loopback_ip = loopback_ip();
        // The sysctl `net.ipv6.bindv6only` restricts a listener on `[::]` to IPv6.
        let accepts_ipv4 =
            loopback_ip.is_ipv4() && rustix::net::sockopt::ipv6_v6only(&configured) != Ok(true);
        let is_on_loopback =
            |own: SocketAddr| own.ip().is_loopback() || (own.ip().is_unspecified() && accepts_ipv4);
        let loopback = if configured.local_addr().is_ok_and(is_on_loopback) {
            None
        } else {
            TcpListener::bind((loopback_ip, 0)).await.ok()
        };
        GrpcSockets {
            configured,
            loopback,
        }
    }
}

impl GrpcListener for GrpcSockets {
    fn serve(self: Box<Self>, server: GrpcServer) -> BoxFuture<'static, Result<(), Error>> {
        let sockets = [self.configured].into_iter().chain(self.loopback);
        let incoming = futures::stream::select_all(sockets.map(accept));
        let incoming = greeted(incoming, server.credentials());
        Box::pin(server.serve(incoming))
    }

    fn loopback_address(&self) -> Option<SocketAddr> {
        self.loopback.as_ref()?.local_addr().ok()
    }
}

impl GrpcListener for TcpListener {
    fn serve(self: Box<Self>, server: GrpcServer) -> BoxFuture<'static, Result<(), Error>> {
        let sockets = GrpcSockets {
            configured: *self,
            loopback: None,
        };
        Box::new(sockets).serve(server)
    }
}

fn accept(listener: TcpListener) -> TcpIncoming {
    // Set the TCP user timeout on the listener, because accepted connections inherit it.
    let timeout_ms = u32::try_from(trust::link::UNACKNOWLEDGED_TIMEOUT.as_millis()).unwrap_or(0);
    if let Err(error) = rustix::net::sockopt::set_tcp_user_timeout(&listener, timeout_ms) {
        tracing::warn!(%error, "failed to set TCP_USER_TIMEOUT");
    }
    // Set TCP_NODELAY here, because tonic's own setting only applies to listeners that it creates. Otherwise the
    // last frame of a response waits 40 ms for a delayed ACK.
    TcpIncoming::from(listener).with_nodelay(Some(true))
}
