//! The gRPC front: what other nodes and `clusterctl` ask. Consensus, blobs and administration share one port; the
//! clients keep a connection of their own for each.

mod access;
mod admin;
mod audit;
mod autopilot;
mod backup;
mod bucket;
mod check;
mod content;
mod edge;
mod enrollment;
mod events;
mod explain;
mod follow;
mod forward;
mod gc;
mod greeting;
mod guard;
pub(crate) mod heal;
mod health;
mod join;
pub(crate) mod lobby;
mod mirror;
mod nodes;
mod overview;
mod peers;
mod placement;
mod policies;
mod remotes;
mod snapshot;
mod status;
mod stripes;

use std::sync::Arc;

use consensus::RaftNode;
use registry::Registry;
use replication::server::{BlobServer, tune};
use storage::blob::DirectoryBlobs;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use trust::{Dialer, LiveCredentials};

pub use self::admin::AdminFront;
pub(crate) use self::admin::member_channel;
pub(crate) use self::mirror::MirrorPeers;
pub use backup::BackupFront;
pub use gc::GcFront;
pub use heal::HealFront;
pub use join::Tokens;
pub(crate) use peers::GrpcPeers;
pub use placement::PlacementFront;

use crate::certificates::Keeper;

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
    pub bucket: Option<Arc<crate::journal::restore::Restorer>>,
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
    pub blobs: Arc<DirectoryBlobs>,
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
    pub(crate) checks: crate::checks::Checks,
    pub(crate) autopilot: Arc<::autopilot::Autopilot>,
    /// What join tokens pass on.
    pub(crate) shared_settings: String,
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
    // Accepted connections inherit it.
    let timeout_ms = u32::try_from(trust::link::UNACKNOWLEDGED_TIMEOUT.as_millis()).unwrap_or(0);
    if let Err(error) = rustix::net::sockopt::set_tcp_user_timeout(&listener, timeout_ms) {
        tracing::warn!(%error, "failed to set TCP_USER_TIMEOUT");
    }
    // The builder's own setting is for listeners that it makes itself. Without this an answer's last frame waits for
    // the delayed acknowledgement of the one before it, 40 ms.
    let incoming = TcpIncoming::from(listener).with_nodelay(Some(true));
    let guard = guard::Guard::new(services.raft.clone(), credentials.clone());
    let administration = services.administration;
    let bucket = bucket::service(
        services.raft.clone(),
        administration.clone(),
        services.bucket,
    );
    let stripes = striping::StripeServer::new(services.raft.stripe_budget());
    let router = Routes::new(consensus::service(services.raft.clone()))
        .add_service(stripes.service())
        .add_service(snapshot::service(services.snapshots, services.raft.clone()))
        .add_service(bucket)
        .add_service(edge::service(
            services.admin.parts.registry.clone(),
            services.cache.clone(),
        ))
        .add_service(autopilot::service(services.admin.parts.clone()))
        .add_service(enrollment::service(services.admin.parts.clone()))
        .add_service(access::service(administration.clone(), services.raft))
        .add_service(health::service(services.cluster))
        .add_service(audit::service(administration.clone()))
        .add_service(events::service(administration.clone()))
        .add_service(policies::service(services.governance))
        .add_service(remotes::service(services.remotes))
        .add_service(mirror::service(services.cache))
        .add_service(content::service(services.catalog))
        .add_service(services.blobs.into_service())
        .add_service(services.join.into_service())
        .add_service(services.admin.into_service())
        .add_service(services.gc.into_service())
        .add_service(services.heal.into_service())
        .add_service(services.placement.into_service())
        .add_service(services.backup.into_service())
        .into_axum_router()
        .layer(axum::Extension(administration))
        .layer(axum::middleware::from_fn_with_state(
            stripes,
            stripes::attach,
        ))
        .layer(axum::middleware::from_fn(follow::follow))
        .layer(axum::middleware::from_fn_with_state(guard, guard::admit));
    tune(Server::builder())
        .add_routes(Routes::from(router))
        .serve_with_incoming_shutdown(
            greeting::greeted(incoming, credentials),
            stop.cancelled_owned(),
        )
}
