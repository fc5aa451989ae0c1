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

use consensus::RaftNode;
use registry::Registry;
use replication::server::{BlobServer, tune};
use storage::blob::BlobStore;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tonic::transport::Server;
use trust::{Dialer, LiveCredentials};

pub use self::admin::AdminFront;
pub(crate) use self::mirror::MirrorPeers;
pub use join::Tokens;
pub use rpc::{BackupFront, GcFront, HealFront, PlacementFront};

use self::server::{GrpcListener as _, GrpcServer};
use crate::services::certificates::Keeper;

/// Everything the front serves.
pub struct Services {
    /// Consensus.
    pub raft: Arc<RaftNode>,
    /// Blobs and upload sessions.
    pub blobs: BlobServer,
    /// New nodes that have no certificate.
    pub join: Tokens,
    /// Administration.
    pub admin: AdminFront,
    /// Accounts, permissions and the audit log.
    pub administration: ::admin::Admin,
    /// Repositories and tags.
    pub catalog: ::admin::catalog::Catalog,
    /// Object storage, if this node has any.
    pub bucket: Option<Arc<crate::services::journal::restore::Restorer>>,
    /// The health verdict.
    pub cluster: ::admin::cluster::Cluster,
    /// Air-gap snapshots.
    pub snapshots: ::admin::snapshot::Snapshots,
    /// Upstreams and sync rules.
    pub remotes: ::admin::Remotes,
    /// Documents, policies and releases.
    pub governance: ::admin::Governance,
    /// Cache misses of other nodes.
    pub cache: Arc<::mirror::cache::Cache>,
    /// Garbage collection.
    pub gc: GcFront,
    /// Self-healing.
    pub heal: HealFront,
    /// Where blobs have copies.
    pub placement: PlacementFront,
    /// Backup and restore.
    pub backup: BackupFront,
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
    /// What join tokens pass on.
    pub(crate) shared_settings: String,
    pub(crate) reporter: diagnostics::Reporter,
    /// Ends long reads when the node stops.
    pub stop: CancellationToken,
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
    let administration = services.administration;
    let bucket = bucket::service(
        services.raft.clone(),
        administration.clone(),
        services.cluster.clone(),
        services.bucket,
    );
    let stripes = striping::StripeServer::new(services.raft.stripe_budget());
    let parts = &services.admin.parts;
    let relay = relay::Relay::new(services.raft.clone(), parts.dialer.clone());
    let adapters = rpc::Adapters {
        raft: services.raft.clone(),
        registry: parts.registry.clone(),
        cache: services.cache.clone(),
        admin: administration.clone(),
        catalog: services.catalog,
        cluster: services.cluster,
        snapshots: services.snapshots,
        remotes: services.remotes,
        governance: services.governance,
        gc: services.gc,
        heal: services.heal,
        placement: services.placement,
        backup: services.backup,
    };
    let router = adapters
        .into_routes()
        .add_service(consensus::service(services.raft))
        .add_service(stripes.service())
        .add_service(bucket)
        .add_service(autopilot::service(parts.clone()))
        .add_service(diagnostics::service(parts.reporter.clone()))
        .add_service(enrollment::service(parts.clone()))
        .add_service(mirror::service(services.cache))
        .add_service(services.blobs.into_service())
        .add_service(services.join.into_service())
        .add_service(proto::servers::admin(services.admin))
        .into_axum_router()
        .layer(axum::Extension(administration))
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
