//! Relays gRPC requests to a member that the caller cannot reach directly. Operators need this behind a forwarded port,
//! and nodes need it for blob requests when their link to a peer is down.
//!
//! A request names its target in the HTTP/2 authority, as `relay-ID.argosy`. The relay only connects to the addresses
//! of members.

use std::collections::HashMap;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use consensus::RaftNode;
use metadata::ids::NodeId;
use metadata::log::MetadataLog as _;
use parking_lot::Mutex;
use replication::peers::Flow;
use rpc::{Members, OPERATOR_HEADER};
use tonic::Status;
use tonic::transport::Channel;
use tower::ServiceExt as _;
use trust::{Bearer, Dialer};

use super::guard::{self, OperatorName};

/// The peer address and the version of the credentials with which a channel was created.
type Way = (Option<String>, u64);

type Channels = HashMap<(NodeId, Callers), (Way, Channel)>;

/// The kind of caller whose requests a relay channel carries.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Callers {
    Operators,
    Nodes,
}

#[derive(Clone)]
pub(super) struct Relay {
    raft: Arc<RaftNode>,
    dialer: Dialer,
    /// The open channels to members. They are reused because a backup sends one request for each blob.
    channels: Arc<Mutex<Channels>>,
}

impl Relay {
    pub(super) fn new(raft: Arc<RaftNode>, dialer: Dialer) -> Relay {
        Relay {
            raft,
            dialer,
            channels: Arc::default(),
        }
    }

    async fn channel(&self, node: NodeId, callers: Callers) -> Result<Channel, Status> {
        let channels = || self.channels.lock();
        let way = (self.raft.address_of(node), self.dialer.edition());
        let known = channels()
            .get(&(node, callers))
            .filter(|known| known.0 == way)
            .cloned();
        if let Some((_, channel)) = known {
            return Ok(channel);
        }
        let channel = match (callers, &way.0) {
            (Callers::Nodes, Some(address)) => {
                replication::channel(&self.dialer, node, address, Flow::Paced)
                    .map_err(|error| rpc::unreachable(node, error))?
            }
            _ => {
                Members::new(self.raft.clone(), self.dialer.clone())
                    .connect(node)
                    .await?
            }
        };
        channels().insert((node, callers), (way, channel.clone()));
        Ok(channel)
    }

    async fn call(&self, node: NodeId, call: Request) -> Result<Response, Status> {
        // Check permissions before relaying. The target only sees this node's certificate, which allows more than an
        // operator's certificate.
        let path = call.uri().path();
        let callers = match call.extensions().get() {
            Some(Bearer::Node(_)) if path.starts_with("/argosy.blob.v1.BlobService/") => {
                Callers::Nodes
            }
            Some(_) if guard::is_for_operators(path) => Callers::Operators,
            _ => {
                return Err(Status::permission_denied(
                    "this request cannot be relayed to another node: only an operator's calls and \
                     a node's blob requests are relayed",
                ));
            }
        };
        let (mut parts, body) = call.into_parts();
        parts.headers.remove(http::header::USER_AGENT);
        parts.headers.remove(OPERATOR_HEADER);
        if let Some(name) = parts
            .extensions
            .get::<OperatorName>()
            .and_then(|name| name.0.parse().ok())
        {
            parts.headers.insert(OPERATOR_HEADER, name);
        }
        parts.extensions.clear();
        let call = Request::from_parts(parts, tonic::body::Body::new(body));
        let response = self
            .channel(node, callers)
            .await?
            .oneshot(call)
            .await
            .map_err(|error| {
                self.channels.lock().remove(&(node, callers));
                rpc::unreachable(node, error)
            })?;
        Ok(response.map(Body::new))
    }
}

pub(super) async fn relay(State(relay): State<Relay>, call: Request, next: Next) -> Response {
    let target = call.uri().host().and_then(trust::relay_target).map(NodeId);
    let Some(node) = target.filter(|node| *node != relay.raft.node_id()) else {
        return next.run(call).await;
    };
    relay.call(node, call).await.unwrap_or_else(|status| {
        rpc::refusal(&status)
            .map_or(status, Status::failed_precondition)
            .into_http()
    })
}
