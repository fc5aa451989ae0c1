//! Joins the gRPC services of a node to a port.

use std::io;

use futures::Stream;
use futures::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tonic::transport::server::{Connected, TcpConnectInfo, TcpIncoming};
use tonic::transport::{Error, Server};
use trust::{LiveCredentials, TlsStream};

use super::greeting::greeted;

/// Services that wait for connections.
pub struct GrpcServer {
    pub(super) server: Server,
    pub(super) router: axum::Router,
    pub(super) credentials: LiveCredentials,
    pub(super) stop: CancellationToken,
}

impl GrpcServer {
    /// For the TLS handshakes.
    pub fn credentials(&self) -> LiveCredentials {
        self.credentials.clone()
    }

    /// Serves connections that have finished their handshake, until the node stops.
    ///
    /// # Errors
    /// The listener broke.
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

/// An open port for peers.
pub trait GrpcListener: Send {
    /// Hands the port's connections to `server`.
    fn serve(self: Box<Self>, server: GrpcServer) -> BoxFuture<'static, Result<(), Error>>;
}

impl GrpcListener for TcpListener {
    fn serve(self: Box<Self>, server: GrpcServer) -> BoxFuture<'static, Result<(), Error>> {
        // Accepted connections inherit it.
        let timeout_ms =
            u32::try_from(trust::link::UNACKNOWLEDGED_TIMEOUT.as_millis()).unwrap_or(0);
        if let Err(error) = rustix::net::sockopt::set_tcp_user_timeout(&*self, timeout_ms) {
            tracing::warn!(%error, "failed to set TCP_USER_TIMEOUT");
        }
        // The builder's own setting is for listeners that it makes itself. Without this an answer's last frame waits for
        // the delayed acknowledgement of the one before it, 40 ms.
        let incoming = TcpIncoming::from(*self).with_nodelay(Some(true));
        let incoming = greeted(incoming, server.credentials());
        Box::pin(server.serve(incoming))
    }
}
