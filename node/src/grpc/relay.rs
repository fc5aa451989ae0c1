//! Relays an operator's call to a member that the operator cannot reach, as through a forwarded port.
//!
//! The call names the member in its authority, `relay-ID.argosy`. Only members' addresses are ever dialled.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};

use axum::body::Body;
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use consensus::RaftNode;
use metadata::ids::NodeId;
use metadata::log::MetadataLog as _;
use rpc::{Members, OPERATOR_HEADER};
use tonic::Status;
use tonic::transport::Channel;
use tower::ServiceExt as _;
use trust::{Bearer, Dialer};

use super::guard::{self, OperatorName};

/// The address, and the edition of the credentials, with which a channel was made.
type Way = (Option<String>, u64);

#[derive(Clone)]
pub(super) struct Relay {
    raft: Arc<RaftNode>,
    dialer: Dialer,
    /// A backup makes one call for each blob.
    channels: Arc<Mutex<HashMap<NodeId, (Way, Channel)>>>,
}

impl Relay {
    pub(super) fn new(raft: Arc<RaftNode>, dialer: Dialer) -> Relay {
        Relay {
            raft,
            dialer,
            channels: Arc::default(),
        }
    }

    async fn channel(&self, node: NodeId) -> Result<Channel, Status> {
        let channels = || self.channels.lock().unwrap_or_else(PoisonError::into_inner);
        let way = (self.raft.address_of(node), self.dialer.edition());
        let known = channels()
            .get(&node)
            .filter(|known| known.0 == way)
            .cloned();
        if let Some((_, channel)) = known {
            return Ok(channel);
        }
        let channel = Members::new(self.raft.clone(), self.dialer.clone())
            .connect(node)
            .await?;
        channels().insert(node, (way, channel.clone()));
        Ok(channel)
    }

    async fn call(&self, node: NodeId, call: Request) -> Result<Response, Status> {
        // The member sees this node's certificate, which allows more than an operator's.
        if call.extensions().get::<Bearer>().is_none()
            || !guard::is_for_operators(call.uri().path())
        {
            return Err(Status::permission_denied(
                "only an operator's calls are relayed",
            ));
        }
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
            .channel(node)
            .await?
            .oneshot(call)
            .await
            .map_err(|error| {
                self.channels
                    .lock()
                    .unwrap_or_else(PoisonError::into_inner)
                    .remove(&node);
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
