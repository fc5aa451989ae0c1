//! Joins the HTTP routes of a node to a port.

use std::net::IpAddr;

use axum::extract::Request;
use axum::response::Response;
use futures::future::BoxFuture;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use super::peer::Peer;
use super::serve::serve_behind;
use super::{Https, Proxies, Routes, ServeOptions};

/// Routes that wait for requests.
pub struct HttpServer {
    /// What it serves.
    pub routes: Routes,
    /// Who may send a PROXY header.
    pub proxies: Proxies,
    /// `None`: plain HTTP.
    pub https: Option<Https>,
    /// Limits and timeouts.
    pub options: ServeOptions,
    /// Stops taking requests.
    pub stop: CancellationToken,
}

impl HttpServer {
    /// Without TLS or proxies.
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

    /// For a listener without connections: the routes, and the signal to stop taking requests.
    pub fn into_handler(self) -> (HttpHandler, CancellationToken) {
        (HttpHandler(self.routes), self.stop)
    }
}

/// Responds to requests.
#[derive(Clone)]
pub struct HttpHandler(Routes);

impl HttpHandler {
    /// As if `request` had come from `client` in plain HTTP.
    pub fn call(&self, client: IpAddr, mut request: Request) -> BoxFuture<'static, Response> {
        request.extensions_mut().insert(Peer::plain(client));
        self.0.call(request)
    }
}

/// An open port for clients.
pub trait HttpListener: Send {
    /// Hands the port's requests to `server`, until it stops and they have drained.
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
