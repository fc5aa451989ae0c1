//! The gRPC adapters for administration, which translate `clusterctl` requests into calls to the services.
//!
//! The methods that [`proto::operations`] lists as open run with their caller's permissions. All other methods run as
//! the operator, so the server must allow only operators and nodes to call them.
//!
//! This crate must not depend on listeners, configuration or certificate files.

mod access;
mod audit;
mod backup;
mod caller;
mod calls;
mod content;
mod edge;
mod events;
mod explain;
mod fill;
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
pub use heal::{HealFront, STALLED, disk_name, health_name, milliseconds, state_name};
pub use members::{Members, OPERATOR_HEADER, refusal, unreachable, was_forwarded};
pub use placement::PlacementFront;
pub use plans::PREFIX_BYTES;
pub use reply::{Reply, reply};
pub use web::{WebAdapters, WebCalls};

/// The services that the gRPC adapters delegate to.
pub struct Adapters {
    /// This node's Raft instance.
    pub raft: Arc<RaftNode>,
    /// The registry, which is used to warm the cache of an edge node.
    pub registry: Arc<Registry>,
    /// The pull-through cache, which fetches an upstream image before an edge node is warmed with it.
    pub cache: Arc<mirror::cache::Cache>,
    /// The service for accounts, permissions, events and the audit log.
    pub admin: admin::Admin,
    /// The service for repositories and tags.
    pub catalog: admin::catalog::Catalog,
    /// The service that reports the cluster's health.
    pub cluster: admin::cluster::Cluster,
    /// The service for air-gap snapshots.
    pub snapshots: admin::snapshot::Snapshots,
    /// The service for upstreams and sync rules.
    pub remotes: admin::Remotes,
    /// The service for resource documents, policies and releases.
    pub governance: admin::Governance,
    /// The service for garbage collection.
    pub gc: GcFront,
    /// The service for blob repair and scrubbing.
    pub heal: HealFront,
    /// The service for placement rules.
    pub placement: PlacementFront,
    /// The service for backup and restore.
    pub backup: BackupFront,
}

impl Adapters {
    /// Builds the routes of all services. This function is deliberately not generic, so that tonic's code for the
    /// services is compiled in this crate.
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
            .add_service(servers::gc(self.gc))
            .add_service(content::service(self.catalog))
            .add_service(servers::heal(self.heal))
            .add_service(servers::placement(self.placement))
            .add_service(self.backup.into_service());
        plans::around(routes)
    }
}
