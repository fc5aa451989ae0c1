//! Repositories, tags and images for people: listing, inspecting, deleting and restoring, under the permissions of `/v2/`.

mod changes;
mod config;
mod deletes;
mod descriptions;
mod image;
mod manifests;
mod repositories;
mod restores;
mod state;
mod summary;
mod tags;
mod untagged;
mod usage;
mod vulnerabilities;

use std::sync::Arc;

use metadata::view::MetadataView;
use oci::RepositoryName;
use quick_cache::sync::Cache;
use registry::{Caller, Freshness, Registry};
use tokio::sync::Semaphore;

pub use config::{Chart, ImageConfig};
pub use image::{Attachment, Image, Layer, Platform};
pub use repositories::Query;
pub use restores::DeletedPage;
pub(crate) use tags::is_attached;
pub use tags::{History, HistoryEntry, SORTED_MAX, TagOrder, TagView};

use crate::cluster::Nodes;
use crate::{Admin, AdminError, Principal, Result, blocking, deadline};

/// Scans and parses under way at once, so that browsing cannot starve pulls.
const READERS: usize = 2;
const USAGES_MAX: usize = 4096;

/// One node's catalog service. Clones share everything.
#[derive(Clone)]
pub struct Catalog {
    admin: Admin,
    registry: Arc<Registry>,
    readers: Arc<Semaphore>,
    states: Option<Arc<state::States>>,
    usages: Arc<Cache<RepositoryName, repositories::CachedUsage>>,
    orders: Arc<manifests::Orders>,
    nodes: Option<Arc<dyn Nodes>>,
}

crate::reviewed_by_admin!(Catalog);

impl Catalog {
    /// A service over the registry of this node.
    pub fn new(admin: Admin, registry: Arc<Registry>) -> Catalog {
        Catalog {
            admin,
            registry,
            states: None,
            readers: Arc::new(Semaphore::new(READERS)),
            usages: Arc::new(Cache::new(USAGES_MAX)),
            orders: Arc::default(),
            nodes: None,
        }
    }

    /// The same service, which also tells the state of tags.
    #[must_use]
    pub fn with_policies(self, policies: Arc<policy::Policies>) -> Catalog {
        Catalog {
            states: Some(Arc::new(state::States::new(policies))),
            ..self
        }
    }

    /// The same service, whose usage includes the nodes' uploads, caches and trash.
    #[must_use]
    pub fn with_nodes(self, nodes: Arc<dyn Nodes>) -> Catalog {
        Catalog {
            nodes: Some(nodes),
            ..self
        }
    }

    /// Clients read at the configured level, as under `/v2/`; `clusterctl` reads linearizably.
    async fn read<T: Send + 'static>(
        &self,
        principal: &Principal,
        query: impl FnOnce(&dyn MetadataView) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let freshness = if matches!(principal, Principal::Operator) {
            Freshness::Current
        } else {
            Freshness::Configured
        };
        self.registry
            .refresh(&Caller::until(deadline()), freshness)
            .await?;
        let turn = tokio::time::timeout(crate::TIMEOUT, self.readers.clone().acquire_owned()).await;
        let turn = turn.map_err(|_| {
            AdminError::Unavailable("this node is busy with other lists".to_owned())
        })?;
        let admin = self.admin.clone();
        blocking(move || {
            let _turn = turn;
            admin.look(query)
        })
        .await
    }
}

fn unknown(name: &RepositoryName) -> AdminError {
    AdminError::NotFound(format!("the repository {name}"))
}
