//! The gRPC adapters for administration, which translate `clusterctl` requests into calls to the services.
//!
//! Unary calls go through [`Calls`], which checks the caller's role. Streaming calls run as the operator, so the server
//! must allow only operators and nodes to make them.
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
mod fill;
mod gc;
mod heal;
mod health;
mod images;
mod maintenance;
mod members;
mod peers;
mod placement;
mod plans;
mod policies;
mod relay;
mod remotes;
mod reply;
mod settings;
mod sites;
mod small_blobs;
mod snapshot;
pub mod status;
#[cfg(test)]
mod tests;
mod upgrade;
mod web;

use std::sync::Arc;

use proto::admin::backup_server::BackupServer;
use proto::servers::{self, Handlers};
use registry::Registry;
use tonic::service::Routes;

pub use audit::Auditor;
pub use backup::BackupFront;
pub use calls::Calls;
pub use edge::cache as edge_cache;
pub use gc::run_on_leader as collect_on_leader;
pub use heal::{HealFront, STALLED, disk_name, health_name, milliseconds, state_name};
pub use members::{Members, OPERATOR_HEADER, refusal, unreachable, was_forwarded};
pub use placement::PlacementFront;
pub use reply::{Reply, reply};
pub use web::WebCalls;

/// The services that the gRPC adapters delegate to.
pub struct Adapters {
    /// The services that the REST API and the web UI use too.
    pub services: Arc<admin::Services>,
    /// The client for the other members.
    pub members: Members,
    /// The registry, which is used to warm the cache of an edge node, and to free space at once.
    pub registry: Arc<Registry>,
    /// The pull-through cache, which fetches an upstream image before an edge node is warmed with it.
    pub cache: Arc<mirror::cache::Cache>,
    /// The service for blob repair and scrubbing.
    pub heal: HealFront,
    /// The service for placement rules.
    pub placement: PlacementFront,
    /// The service for backup and restore.
    pub backup: BackupFront,
    /// The handlers of the services that the node's binary implements, such as membership.
    pub others: Vec<Handlers>,
}

impl Adapters {
    /// Returns the table of unary calls, and the routes of the streaming calls. This function is deliberately not
    /// generic, so that tonic's code for the services is compiled in this crate.
    pub fn build(self) -> (Calls, Routes) {
        let (services, raft) = (&*self.services, self.members.raft.clone());
        let snapshot = snapshot::SnapshotService::new(services.snapshots.clone(), raft.clone());
        let (backup, mut all) = (Arc::new(self.backup), self.others);
        all.extend([
            access::service(services.admin.clone(), raft),
            audit::service(services.admin.clone()),
            content::service(services.catalog.clone()),
            images::service(services.catalog.clone()),
            edge::service(self.registry.clone(), self.cache),
            events::service(services.admin.clone()),
            gc::service(services, self.registry, self.members),
            health::service(services.cluster.clone()),
            maintenance::service(services.admin.clone()),
            policies::service(services.governance.clone()),
            remotes::service(services.remotes.clone()),
            settings::service(services.admin.clone()),
            sites::service(services.governance.clone()),
            upgrade::service(services.admin.clone()),
            servers::backup(backup.clone()),
            servers::heal(Arc::new(self.heal)),
            servers::placement(Arc::new(self.placement)),
            servers::snapshot(snapshot.clone()),
        ]);
        all.push(plans::service(Calls::of(&all)));
        let streams = Routes::new(snapshot.streams()).add_service(BackupServer::from_arc(backup));
        (Calls::of(&all), streams)
    }
}
