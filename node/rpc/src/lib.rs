//! The gRPC adapters of administration: they translate between `clusterctl` and the services.
//!
//! The calls that [`proto::operations`] lists as open act as their caller. The others act as the operator, so the server must let
//! only operators and nodes reach them.
//!
//! This crate must not know listeners, configuration or certificates' files.

mod access;
mod audit;
mod backup;
mod caller;
mod calls;
mod content;
mod edge;
mod events;
mod explain;
mod gc;
mod heal;
mod health;
mod members;
mod peers;
mod placement;
mod plans;
mod policies;
mod remotes;
mod reply;
mod sites;
mod snapshot;
pub mod status;
#[cfg(test)]
mod tests;
mod upgrade;
mod web;

use std::sync::Arc;

use consensus::RaftNode;
use proto::servers;
use registry::Registry;
use tonic::service::Routes;

pub use audit::Auditor;
pub use backup::BackupFront;
pub use edge::cache as edge_cache;
pub use gc::{GcFront, run_on_leader as collect_on_leader};
pub use heal::{HealFront, health_name, milliseconds, state_name};
pub use members::{Members, OPERATOR_HEADER, refusal, unreachable, was_forwarded};
pub use placement::PlacementFront;
pub use plans::PREFIX_BYTES;
pub use reply::{Reply, reply};
pub use web::{WebAdapters, WebCalls};

/// The services behind the adapters.
pub struct Adapters {
    /// Consensus.
    pub raft: Arc<RaftNode>,
    /// For edges.
    pub registry: Arc<Registry>,
    /// For warming an edge from an upstream.
    pub cache: Arc<mirror::cache::Cache>,
    /// Accounts, permissions, events and the audit log.
    pub admin: admin::Admin,
    /// Repositories and tags.
    pub catalog: admin::catalog::Catalog,
    /// The health verdict.
    pub cluster: admin::cluster::Cluster,
    /// Air-gap snapshots.
    pub snapshots: admin::snapshot::Snapshots,
    /// Upstreams and sync rules.
    pub remotes: admin::Remotes,
    /// Documents, policies and releases.
    pub governance: admin::Governance,
    /// Garbage collection.
    pub gc: GcFront,
    /// Repair and scrubbing.
    pub heal: HealFront,
    /// Placement rules.
    pub placement: PlacementFront,
    /// Backup and restore.
    pub backup: BackupFront,
}

impl Adapters {
    /// Not generic, so that tonic's code for these services is compiled in this crate.
    pub fn into_routes(self) -> Routes {
        let routes = Routes::new(snapshot::service(self.snapshots, self.raft.clone()))
            .add_service(edge::service(self.registry, self.cache))
            .add_service(access::service(self.admin.clone(), self.raft))
            .add_service(health::service(self.cluster))
            .add_service(audit::service(self.admin.clone()))
            .add_service(upgrade::service(self.admin.clone()))
            .add_service(events::service(self.admin))
            .add_service(sites::service(self.governance.clone()))
            .add_service(policies::service(self.governance))
            .add_service(remotes::service(self.remotes))
            .add_service(servers::gc(self.gc.with_catalog(self.catalog.clone())))
            .add_service(content::service(self.catalog))
            .add_service(servers::heal(self.heal))
            .add_service(servers::placement(self.placement))
            .add_service(self.backup.into_service());
        plans::around(routes)
    }
}
