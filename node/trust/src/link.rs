//! How a connection between nodes tells a dead link from a slow one.
//!
//! An HTTP/2 ping waits behind whatever is queued, which takes half a minute for one window at 1 Mbit/s. TCP
//! acknowledgements keep arriving on a slow link and stop on a dead one, so they decide.

use std::time::Duration;

use hyper_util::client::legacy::connect::HttpConnector;
use tonic::transport::{Channel, Endpoint};

/// A connection whose data stays unacknowledged for this long is closed (`TCP_USER_TIMEOUT`).
pub const UNACKNOWLEDGED_TIMEOUT: Duration = Duration::from_secs(5);

/// The ping timeout of a connection that carries bulk data. It only detects a stopped process.
pub const BULK_PING_TIMEOUT: Duration = Duration::from_secs(90);

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// A channel that connects on first use, and again whenever its connection breaks.
pub fn connect_lazy(endpoint: &Endpoint) -> Channel {
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    tcp.set_nodelay(true);
    tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
    tcp.set_tcp_user_timeout(Some(UNACKNOWLEDGED_TIMEOUT));
    endpoint.connect_with_connector_lazy(tcp)
}
