//! The administrative services of one node, which gRPC, gRPC-Web, the REST API and the web UI share.

use crate::airgap::Snapshots;
use crate::catalog::Catalog;
use crate::cluster::Cluster;
use crate::gc::GarbageCollection;
use crate::{Admin, Governance, Remotes, Review, Reviewed};

/// All administrative services. A node builds them once, and clones share the same state.
#[derive(Clone)]
pub struct Services {
    /// Manages accounts, permissions, events and webhooks.
    pub admin: Admin,
    /// Lists and changes repositories, tags and images.
    pub catalog: Catalog,
    /// Reports the cluster's nodes and health.
    pub cluster: Cluster,
    /// Reports on and controls garbage collection.
    pub gc: GarbageCollection,
    /// Manages air-gap snapshots.
    pub snapshots: Snapshots,
    /// Manages resource documents, policies and releases.
    pub governance: Governance,
    /// Manages upstream registries and sync rules.
    pub remotes: Remotes,
}

impl Reviewed for Services {
    fn reviewed(&self, review: &Review) -> Services {
        Services {
            admin: self.admin.reviewed(review),
            catalog: self.catalog.reviewed(review),
            cluster: self.cluster.clone(),
            gc: self.gc.clone(),
            snapshots: self.snapshots.reviewed(review),
            governance: self.governance.reviewed(review),
            remotes: self.remotes.reviewed(review),
        }
    }
}
