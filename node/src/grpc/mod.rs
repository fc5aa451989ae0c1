//! The gRPC front: what other nodes and `clusterctl` ask. Consensus, blobs and administration share one port; the
//! clients keep a connection of their own for each.

mod follow;
mod greeting;
mod guard;
mod join;
pub(crate) mod lobby;
mod mirror;
mod offload;
pub(crate) mod operator;
mod relay;
pub(crate) mod server;
mod stripes;

use std::sync::Arc;

use axum::extract::Request;
use consensus::RaftNode;
use replication::server::{BlobServer, tune};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tonic::service::Routes;
use tonic::transport::Server;
use trust::{Dialer, LiveCredentials};

pub(crate) use self::mirror::MirrorPeers;
pub use join::Tokens;

use self::server::{GrpcListener as _, GrpcServer};

/// Everything the front serves.
pub struct Services {
    /// Consensus.
    pub raft: Arc<RaftNode>,
    /// Blobs and upload sessions.
    pub blobs: BlobServer,
    /// New nodes that have no certificate.
    pub join: Tokens,
    /// Accounts, permissions and the audit log.
    pub administration: ::admin::Admin,
    /// The unary administrative calls.
    pub calls: rpc::Calls,
    /// The streaming administrative calls.
    pub streams: Routes,
    /// Reaches the member that a call is relayed to.
    pub dialer: Dialer,
    /// Cache misses of other nodes.
    pub cache: Arc<::mirror::cache::Cache>,
}

/// Serves until `stop` those who belong to the cluster. The future ends with an error when the listener breaks.
pub fn serve(
    listener: TcpListener,
    credentials: LiveCredentials,
    services: Services,
    stop: CancellationToken,
) -> impl Future<Output = Result<(), tonic::transport::Error>> + Send + 'static {
    Box::new(listener).serve(server(credentials, services, stop))
}

pub(crate) fn server(
    credentials: LiveCredentials,
    services: Services,
    stop: CancellationToken,
) -> GrpcServer {
    let guard = guard::Guard::new(services.raft.clone(), credentials.clone());
    let stripes = striping::StripeServer::new(services.raft.stripe_budget());
    let relay = relay::Relay::new(services.raft.clone(), services.dialer);
    let mut router = services
        .streams
        .add_service(consensus::service(services.raft))
        .add_service(stripes.service())
        .add_service(mirror::service(services.cache))
        .add_service(services.blobs.into_service())
        .add_service(services.join.into_service())
        .into_axum_router();
    // An exact path takes precedence over the route of a service with streams, so its unary calls use the table too.
    for call in services.calls.names() {
        let calls = services.calls.clone();
        let serve = move |request: Request| calls.serve(call, request.map(Body::new));
        router = router.route(&proto::admin_path(call), axum::routing::any(serve));
    }
    let router = router
        .layer(axum::Extension(services.administration))
        .layer(axum::middleware::from_fn_with_state(
            Arc::default(),
            offload::offload,
        ))
        .layer(axum::middleware::from_fn_with_state(
            stripes,
            stripes::attach,
        ))
        .layer(axum::middleware::from_fn(follow::follow))
        .layer(axum::middleware::from_fn_with_state(relay, relay::relay))
        .layer(axum::middleware::from_fn_with_state(guard, guard::admit));
    GrpcServer {
        server: tune(Server::builder()),
        router,
        credentials,
        stop,
    }
}
