//! Timeouts that distinguish a dead link between nodes from a slow link.
//!
//! HTTP/2 pings are unsuitable, because they wait behind queued data: one flow-control window takes half a minute at 1
//! Mbit/s. TCP acknowledgements are used instead, since they only stop when the link is dead.

use std::fmt::Debug;
use std::pin::Pin;
use std::time::Duration;

use hyper_util::client::legacy::connect::HttpConnector;
use tonic::transport::{Channel, Endpoint};

/// A connection whose data stays unacknowledged for this long is closed (`TCP_USER_TIMEOUT`).
pub const UNACKNOWLEDGED_TIMEOUT: Duration = Duration::from_secs(5);

/// The HTTP/2 ping timeout for connections that carry bulk data. It can be long because it only has to detect a hung
/// peer process.
pub const BULK_PING_TIMEOUT: Duration = Duration::from_secs(90);

/// The time that [`connect_lazy`] allows for each attempt to connect.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns a channel that connects on first use, and reconnects whenever its connection breaks.
pub fn connect_lazy(endpoint: &Endpoint) -> Channel {
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    tcp.set_nodelay(true);
    tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
    tcp.set_tcp_user_timeout(Some(UNACKNOWLEDGED_TIMEOUT));
    endpoint.connect_with_connector_lazy(tcp)
}

/// The future of a connection attempt.
pub type Connecting =
    Pin<Box<dyn Future<Output = Result<Channel, tonic::transport::Error>> + Send>>;

/// Opens gRPC channels to other nodes, over a real or a simulated network.
pub trait Network: Debug + Send + Sync + 'static {
    /// Connects immediately, using the connect timeout that is set on `endpoint`.
    fn connect(&self, endpoint: Endpoint) -> Connecting;

    /// Returns a channel that connects on first use, like [`connect_lazy`].
    fn connect_lazy(&self, endpoint: &Endpoint) -> Channel;
}

/// The real network, which opens TCP connections. Simulations use another implementation of `Network`.
#[derive(Clone, Copy, Debug)]
pub struct Tcp;

impl Network for Tcp {
    fn connect(&self, endpoint: Endpoint) -> Connecting {
        Box::pin(async move { endpoint.connect().await })
    }

    fn connect_lazy(&self, endpoint: &Endpoint) -> Channel {
        connect_lazy(endpoint)
    }
}
