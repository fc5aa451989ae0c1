//! Relays a logged-in user's call to a specific member. A login reaches the cluster through a load balancer, but
//! commands such as `status` ask every member.

use std::time::Duration;

use bytes::Bytes;
use metadata::ids::NodeId;
use proto::calls::{admin, audit, gc};
use proto::servers::Encoded;
use tonic::client::Grpc;
use tonic::{Request, Response, Status};

use crate::caller::Caller;
use crate::members::{Members, refusal, unreachable};
use crate::reply::Reply;

/// The calls that can be relayed, with their timeouts. The target sees only this node's certificate, so a call may be
/// listed only if it changes nothing and its reply is the same for everybody who has its role.
const RELAYED: [(&str, Duration); 3] = [
    (admin::STATUS.name, Duration::from_secs(15)),
    (audit::VERIFY.name, Duration::from_secs(3600)),
    (gc::EXPLAIN.name, Duration::from_secs(30)),
];

/// Returns the node that a request must be relayed to, if it names one.
pub(crate) fn target(headers: &http::HeaderMap) -> Result<Option<NodeId>, Status> {
    let parse = |value: &http::HeaderValue| {
        let id = value.to_str().ok().and_then(|id| id.parse().ok());
        id.map(NodeId).ok_or_else(|| {
            Status::invalid_argument(format!("{} must be a node ID", proto::RELAY_HEADER))
        })
    };
    headers.get(proto::RELAY_HEADER).map(parse).transpose()
}

/// Checks the caller's role, and makes the call on `node`.
pub(crate) async fn send(
    members: &Members,
    node: NodeId,
    call: &str,
    request: Request<Bytes>,
) -> Reply<Bytes> {
    crate::calls::admit(&Caller::of(&request)?.principal, call)?;
    let Some((call, timeout)) = RELAYED.into_iter().find(|(name, _)| *name == call) else {
        return Err(Status::invalid_argument(
            "this call cannot be relayed to another node",
        ));
    };
    let mut request = Request::new(request.into_inner());
    request.set_timeout(timeout);
    let path = proto::admin_path(call).try_into();
    let path = path.map_err(|_| Status::internal("the call's name is not a valid path"))?;
    let reply = async {
        let mut client = Grpc::new(members.connect(node).await?);
        let ready = client.ready().await;
        ready.map_err(|error| unreachable(node, error))?;
        client.unary(request, path, Encoded).await
    };
    match reply.await {
        // The target's headers and trailers are dropped, because they would be taken for this response's own.
        Ok(reply) => Ok(Response::new(reply.into_inner())),
        Err(status) => Err(refusal(&status).map_or(status, Status::failed_precondition)),
    }
}
