//! Lists, inspects, deletes and restores repositories, tags and images. The same permissions apply as in the registry
//! API (`/v2/`).

mod activity;
mod changes;
mod commits;
mod compare;
mod config;
mod costly;
mod deletes;
mod descriptions;
mod find;
mod image;
mod manifests;
mod readme;
mod repositories;
mod restores;
mod state;
mod summary;
mod tags;
mod untagged;
mod usage;
mod versions;
mod vulnerabilities;

use std::sync::Arc;

use metadata::view::MetadataView;
use oci::RepositoryName;
use proto::admin::{NameReading, ReadNameRequest};
use quick_cache::sync::Cache;
use registry::{Caller, Freshness, Registry};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

pub use config::{Chart, ImageConfig};
pub use costly::{Accuracy, Dated};
pub use image::{Attachment, Image, Layer, Platform};
pub use repositories::Query;
pub use restores::DeletedPage;
pub(crate) use summary::{is_runnable, summarize};
pub(crate) use tags::is_attached;
pub use tags::{History, HistoryEntry, SORTED_MAX, TagOrder, TagView};

use crate::cluster::Nodes;
use crate::{Admin, AdminError, Principal, Result, blocking, deadline, names};

/// The maximum number of catalog queries that run at once, so that browsing cannot starve pulls.
const READERS: usize = 2;
const USAGES_MAX: usize = 4096;

/// The service that browses and changes repositories. Clones share the same caches and limits.
#[derive(Clone)]
pub struct Catalog {
    admin: Admin,
    registry: Arc<Registry>,
    readers: Arc<Semaphore>,
    states: Option<Arc<state::States>>,
    usages: Arc<Cache<RepositoryName, repositories::CachedUsage>>,
    orders: Arc<manifests::Orders>,
    whole_usage: Arc<costly::Costly<usage::Tally>>,
    all_findings: Arc<costly::Costly<policy::scan::Overview>>,
    nodes: Option<Arc<dyn Nodes>>,
    cache: Option<Arc<mirror::cache::Cache>>,
}

crate::reviewed_by_admin!(Catalog);

impl Catalog {
    /// Creates the service for this node's registry.
    pub fn new(admin: Admin, registry: Arc<Registry>) -> Catalog {
        Catalog {
            admin,
            registry,
            states: None,
            readers: Arc::new(Semaphore::new(READERS)),
            usages: Arc::new(Cache::new(USAGES_MAX)),
            orders: Arc::default(),
            whole_usage: Arc::default(),
            all_findings: Arc::default(),
            nodes: None,
            cache: None,
        }
    }

    /// Makes tag lists include each tag's policy status, such as its signatures and scan results.
    #[must_use]
    pub fn with_policies(self, policies: Arc<policy::Policies>) -> Catalog {
        Catalog {
            states: Some(Arc::new(state::States::new(policies))),
            ..self
        }
    }

    /// Makes usage reports include the disk space that each node uses for uploads, its cache and its trash.
    #[must_use]
    pub fn with_nodes(self, nodes: Arc<dyn Nodes>) -> Catalog {
        Catalog {
            nodes: Some(nodes),
            ..self
        }
    }

    /// Sets the pull-through cache, which knows the registry's own host names. `read_name` strips these from image
    /// names.
    #[must_use]
    pub fn with_cache(self, cache: Arc<mirror::cache::Cache>) -> Catalog {
        Catalog {
            cache: Some(cache),
            ..self
        }
    }

    /// Starts the jobs that record the daily figures and index source commits. They run as often as pulls are recorded.
    pub fn start_jobs(&self, nodes: Arc<dyn Nodes>, policies: Arc<policy::Policies>) {
        let (work, interval) = (&self.admin.work, move || policies.pull_interval());
        work.background(
            "record history",
            self.admin.clone().record_history(nodes, interval.clone()),
        );
        work.background("index commits", self.clone().index_commits(interval));
    }

    /// Normalizes the name of an image or a principal that a person has typed, so that it can be passed to the other
    /// operations. This works without a quorum, because some of those operations also work without a quorum.
    #[crate::boxed]
    pub async fn read_name(
        &self,
        principal: &Principal,
        request: ReadNameRequest,
    ) -> Result<NameReading> {
        let (catalog, caller) = (self.clone(), principal.clone());
        self.read_local(move |view| catalog.names(view, &caller).read(&request))
            .await
    }

    fn names<'a>(&'a self, view: &'a dyn MetadataView, caller: &'a Principal) -> names::Reader<'a> {
        names::Reader {
            view,
            caller,
            cache: self.cache.as_deref(),
        }
    }

    /// Runs a metadata query on a blocking thread. The read is linearizable for operators. Other clients get the
    /// configured read consistency, as they do under `/v2/`.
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
        self.read_local(query).await
    }

    /// Runs a metadata query on a blocking thread, on this node's state as it is now.
    async fn read_local<T: Send + 'static>(
        &self,
        query: impl FnOnce(&dyn MetadataView) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let (turn, admin) = (self.turn().await?, self.admin.clone());
        blocking(move || {
            let _turn = turn;
            admin.look(query)
        })
        .await
    }

    /// Waits until fewer than [`READERS`] other requests are reading.
    async fn turn(&self) -> Result<OwnedSemaphorePermit> {
        let turn = tokio::time::timeout(crate::TIMEOUT, self.readers.clone().acquire_owned()).await;
        turn.ok().and_then(std::result::Result::ok).ok_or_else(|| {
            AdminError::Unavailable(
                "this node is busy with other list requests; try again later".to_owned(),
            )
        })
    }
}

fn unknown(name: &RepositoryName) -> AdminError {
    AdminError::NotFound(format!("the repository {name}"))
}
