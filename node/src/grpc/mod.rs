//! The gRPC front: what other nodes and `clusterctl` ask. Consensus, blobs and administration share one port; the
//! clients keep a connection of their own for each.

mod admin;
mod autopilot;
mod bucket;
mod check;
pub(crate) mod diagnostics;
mod enrollment;
mod follow;
mod greeting;
mod guard;
mod join;
pub(crate) mod lobby;
mod mirror;
mod nodes;
mod offload;
mod overview;
mod relay;
pub(crate) mod server;
mod stripes;

use std::sync::Arc;

use axum::extract::Request;
use consensus::RaftNode;
use proto::servers::Handlers;
use registry::Registry;
use replication::server::{BlobServer, tune};
use storage::blob::BlobStore;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tonic::service::Routes;
use tonic::transport::Server;
use trust::{Dialer, LiveCredentials};

pub(crate) use self::mirror::MirrorPeers;
pub use join::Tokens;

use self::server::{GrpcListener as _, GrpcServer};
use crate::services::certificates::Keeper;
use crate::services::journal::restore::Restorer;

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

/// What administration needs besides consensus.
#[derive(Clone)]
pub struct AdminParts {
    /// Consensus.
    pub raft: Arc<RaftNode>,
    /// For the disk's size.
    pub blobs: Arc<dyn BlobStore>,
    /// For the copies that are being made.
    pub registry: Arc<Registry>,
    /// Lets new nodes in.
    pub tokens: Tokens,
    /// Reaches the leader, so that an operator may ask any node.
    pub dialer: Dialer,
    /// What this node proves itself with.
    pub keeper: Keeper,
    /// Told to whoever asks.
    pub http_address: String,
    /// Told to whoever asks.
    pub grpc_address: String,
    /// For its readiness and its findings.
    pub(crate) checks: crate::services::checks::Checks,
    pub(crate) autopilot: Arc<::autopilot::Autopilot>,
    /// The configuration from which join tokens pass settings on.
    pub(crate) own_settings: Arc<crate::config::RawConfig>,
    pub(crate) reporter: diagnostics::Reporter,
    /// Ends long reads when the node stops.
    pub stop: CancellationToken,
}

/// Returns the handlers of the administrative services that this crate implements.
pub(crate) fn handlers(
    parts: &AdminParts,
    services: &::admin::Services,
    restorer: Option<Arc<Restorer>>,
) -> Vec<Handlers> {
    let (administration, cluster) = (services.admin.clone(), services.cluster.clone());
    vec![
        admin::service(parts.clone()),
        autopilot::service(parts.clone()),
        bucket::service(parts.raft.clone(), administration, cluster, restorer),
        diagnostics::service(parts.reporter.clone()),
        enrollment::service(parts.clone()),
    ]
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
