//! How a connection between nodes tells a dead link from a slow one.
//!
//! An HTTP/2 ping waits behind whatever is queued, which takes half a minute for one window at 1 Mbit/s. TCP
//! acknowledgements keep arriving on a slow link and stop on a dead one, so they decide.

use std::fmt::Debug;
use std::pin::Pin;
use std::time::Duration;

use hyper_util::client::legacy::connect::HttpConnector;
use tonic::transport::{Channel, Endpoint};

/// A connection whose data stays unacknowledged for this long is closed (`TCP_USER_TIMEOUT`).
pub const UNACKNOWLEDGED_TIMEOUT: Duration = Duration::from_secs(5);

/// The ping timeout of a connection that carries bulk data. It only detects a stopped process.
pub const BULK_PING_TIMEOUT: Duration = Duration::from_secs(90);

/// The time that [`connect_lazy`] allows for each attempt to connect.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// A channel that connects on first use, and again whenever its connection breaks.
pub fn connect_lazy(endpoint: &Endpoint) -> Channel {
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    tcp.set_nodelay(true);
    tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
    tcp.set_tcp_user_timeout(Some(UNACKNOWLEDGED_TIMEOUT));
    endpoint.connect_with_connector_lazy(tcp)
}

/// A connection that is being made.
pub type Connecting =
    Pin<Box<dyn Future<Output = Result<Channel, tonic::transport::Error>> + Send>>;

/// The way to other nodes.
pub trait Network: Debug + Send + Sync + 'static {
    /// Connects now, within the endpoint's own timeout.
    fn connect(&self, endpoint: Endpoint) -> Connecting;

    /// See [`connect_lazy`].
    fn connect_lazy(&self, endpoint: &Endpoint) -> Channel;
}

/// The network of the operating system.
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
