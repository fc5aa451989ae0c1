//! The administrative services that need this process's own configuration and checks. The crate `rpc` has the others.

mod admin;
mod autopilot;
mod bucket;
mod check;
pub(crate) mod diagnostics;
mod enrollment;
mod nodes;
mod overview;

use std::sync::Arc;

use consensus::RaftNode;
use proto::servers::Handlers;
use registry::Registry;
use storage::blob::BlobStore;
use tokio_util::sync::CancellationToken;
use trust::Dialer;

use super::Tokens;
use crate::host::certificates::Keeper;
use crate::recovery::journal::restore::Restorer;

/// What administration needs besides consensus.
#[derive(Clone)]
pub(crate) struct AdminParts {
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
    pub(crate) checks: crate::health::checks::Checks,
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
