//! Serves a node's HTTP routes on a listening port.

use std::net::IpAddr;

use axum::extract::Request;
use axum::response::Response;
use futures::future::BoxFuture;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use super::peer::Peer;
use super::serve::serve_behind;
use super::{Https, Proxies, Routes, ServeOptions};

/// The routes and settings of an HTTP server that has not been attached to a listener yet.
pub struct HttpServer {
    /// The routes to serve.
    pub routes: Routes,
    /// The load balancers that may send a PROXY protocol header.
    pub proxies: Proxies,
    /// The TLS settings, or `None` to serve plain HTTP.
    pub https: Option<Https>,
    /// Limits and timeouts.
    pub options: ServeOptions,
    /// When this token is cancelled, the server stops accepting requests.
    pub stop: CancellationToken,
}

impl HttpServer {
    /// Creates a server for plain HTTP, without TLS or the PROXY protocol.
    pub fn plain(
        router: axum::Router,
        options: ServeOptions,
        stop: CancellationToken,
    ) -> HttpServer {
        HttpServer {
            routes: router.into(),
            proxies: Proxies::default(),
            https: None,
            options,
            stop,
        }
    }

    /// Returns the request handler and the shutdown token, for a listener that delivers requests directly instead of
    /// over TCP.
    pub fn into_handler(self) -> (HttpHandler, CancellationToken) {
        (HttpHandler(self.routes), self.stop)
    }
}

/// Handles HTTP requests that are passed to it directly, without a connection.
#[derive(Clone)]
pub struct HttpHandler(Routes);

impl HttpHandler {
    /// Handles `request` as if `client` had sent it over plain HTTP.
    pub fn call(&self, client: IpAddr, mut request: Request) -> BoxFuture<'static, Response> {
        request.extensions_mut().insert(Peer::plain(client));
        self.0.call(request)
    }
}

/// A listener that accepts HTTP requests from clients.
pub trait HttpListener: Send {
    /// Passes incoming requests to `server`. Completes when the server has stopped and in-flight requests have drained.
    fn serve(self: Box<Self>, server: HttpServer) -> BoxFuture<'static, ()>;
}

impl HttpListener for TcpListener {
    fn serve(self: Box<Self>, server: HttpServer) -> BoxFuture<'static, ()> {
        Box::pin(serve_behind(
            server.proxies,
            *self,
            server.routes,
            server.https,
            server.options,
            server.stop,
        ))
    }
}
