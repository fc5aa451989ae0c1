//! How nodes are connected: windows, keepalive, limits.

use std::time::Duration;

use metadata::ids::NodeId;
use proto::blob::blob_service_client::BlobServiceClient;
use runtime::RequestScope;
use striping::Striped;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Channel, Endpoint, Server};
use tonic::{Request, Status};
use trust::{Bearer, Dialer, link};

use crate::peers::Flow;

/// Largest message; tonic's own default of 4 MiB is less than one legal manifest (protocols.md 10.6).
pub(crate) const MESSAGE_MAX_BYTES: usize = 16 * 1024 * 1024;

/// Bytes a peer may send on one stream before they are taken: what a round trip of 10 ms needs at 400 MB/s.
pub(crate) const STREAM_WINDOW_BYTES: u32 = 4 * 1024 * 1024;

/// The same for all streams of a connection.
const CONNECTION_WINDOW_BYTES: u32 = 8 * 1024 * 1024;

/// The largest window there is (RFC 9113, 6.9.1). Paced streams share none: two that stand still would fill it and stop
/// all others. Each holds its own window at most, and a peer serves only so many at once.
const WINDOW_MAX_BYTES: u32 = (1 << 31) - 1;

/// A data message in few frames instead of sixteen.
const FRAME_MAX_BYTES: u32 = 256 * 1024;

/// Streams per connection. Every open upload (4,096 by default) may hold one push, idle as long as its client is; as
/// many again, and more, are left for those that finish and for fetches.
const STREAMS_MAX: u32 = 16_384;

const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);

/// Sets windows, frame size and keepalive of a server as the clients here expect them. Dead connections are found
/// by the keepalive alone: a push may be silent for as long as the client of the upload is.
pub fn tune(server: Server) -> Server {
    server
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_frame_size(FRAME_MAX_BYTES)
        .max_concurrent_streams(STREAMS_MAX)
        .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(link::BULK_PING_TIMEOUT))
        .tcp_nodelay(true)
}

/// Looks at every call before it is sent.
type BeforeCall = fn(Request<()>) -> Result<Request<()>, Status>;

/// Calls one peer, on behalf of the request that the caller belongs to.
pub(crate) type Client = BlobServiceClient<InterceptedService<Striped, BeforeCall>>;

pub(crate) fn client(channel: Striped) -> Client {
    Client::new(InterceptedService::new(channel, name_request as BeforeCall))
        .max_decoding_message_size(MESSAGE_MAX_BYTES)
        .max_encoding_message_size(MESSAGE_MAX_BYTES)
}

/// A lazy connection to a node, tuned for streams of bytes.
///
/// # Errors
/// The address is malformed.
pub fn channel(
    dialer: &Dialer,
    node: NodeId,
    address: &str,
    flow: Flow,
) -> Result<Channel, tonic::transport::Error> {
    Ok(dialer.connect_lazy(&endpoint(dialer, node, address, flow)?))
}

pub(crate) fn endpoint(
    dialer: &Dialer,
    node: NodeId,
    address: &str,
    flow: Flow,
) -> Result<Endpoint, tonic::transport::Error> {
    let endpoint = dialer
        .endpoint(address, Bearer::Node(node.0).name())?
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(match flow {
            Flow::Eager => CONNECTION_WINDOW_BYTES,
            Flow::Paced => WINDOW_MAX_BYTES,
        })
        .max_frame_size(FRAME_MAX_BYTES)
        .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(link::BULK_PING_TIMEOUT)
        .keep_alive_while_idle(true);
    Ok(endpoint)
}

/// The peer's log lines shall carry the same id.
fn name_request(mut call: Request<()>) -> Result<Request<()>, Status> {
    for (name, value) in RequestScope::current_headers() {
        if let Ok(value) = value.parse() {
            call.metadata_mut().insert(name, value);
        }
    }
    Ok(call)
}
