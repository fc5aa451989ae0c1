//! The pull-through cache.
//!
//! Rendezvous hashing assigns an owner node to each blob and to each repository's manifests. Other nodes forward their
//! cache misses to the owner, which fetches the content once for all waiting clients. This only saves requests and is
//! not needed for correctness: two nodes that fetch the same content store the same bytes.

mod ahead;
mod blobs;
mod download;
mod evict;
mod flights;
mod lists;
mod locate;
mod manifests;
mod names;
mod own;
mod owners;
mod ranges;
mod reach;
mod sets;
mod slow;
mod spool;
mod stored;
mod tags;
mod upstreams;
mod view;

use std::path::PathBuf;
use std::sync::{Arc, LazyLock};

use async_trait::async_trait;
use futures::stream::BoxStream;
use metadata::ids::NodeId;
use metadata::log::MetadataLog;
use oci::RepositoryName;
use parking_lot::RwLock;
use proto::mirror::{BlobFrame, FetchRequest, FetchedManifest};
use proto::resource::{RemoteSecret, Upstream};
use registry::Registry;
use runtime::metrics::Counter;
use runtime::{Live, Shutdown, Turns};

pub use blobs::Blob;
pub use download::{BlobRequest, Content, Presence, PullError};
pub use lists::TagList;
pub use locate::Location;
pub use metadata::cached::is_cached;
pub use names::{Place, Wanted};
pub use own::OwnNames;
pub use proto::mirror::TagFreshness;
pub use reach::Reach;
pub use sets::change_members;
pub use stored::Stored;
pub use upstreams::{Target, Upstreams, secret_name};

use self::upstreams::Table;
use crate::remote::Connector;
use registry::content::Local;

static LOOKUPS: LazyLock<Counter<2>> = LazyLock::new(|| {
    Counter::new(
        "argosy_upstream_lookups_total",
        "Manifest lookups in the pull-through cache, by outcome.",
        ["upstream", "outcome"],
    )
});

/// Forwards cache misses to other nodes. The methods return `None` if the node did not accept the request.
#[async_trait]
pub trait Peers: Send + Sync + 'static {
    /// Returns the nodes that have responded recently.
    fn reachable(&self) -> Vec<NodeId>;
    /// Calls [`Cache::serve_manifest`] on `node`.
    async fn manifest(&self, node: NodeId, request: FetchRequest) -> Option<FetchedManifest>;
    /// Calls [`Cache::serve_blob`] on `node`. If the connection breaks, the stream ends with a failure frame.
    async fn blob(
        &self,
        node: NodeId,
        request: FetchRequest,
    ) -> Option<BoxStream<'static, BlobFrame>>;
}

/// An upstream registry that is defined in the node's configuration file instead of the replicated state.
#[derive(Clone, Debug, PartialEq)]
pub struct Configured {
    /// The upstream's name, which is the prefix of its cached repositories.
    pub name: String,
    /// The upstream's settings. The endpoint URL must already be normalised.
    pub upstream: Upstream,
    /// The password for the upstream.
    pub secret: RemoteSecret,
}

/// The dependencies and settings needed to start the cache.
pub struct Parts {
    /// The Raft log and the replicated metadata.
    pub log: Arc<dyn MetadataLog>,
    /// The registry that stores and serves the fetched content.
    pub registry: Arc<Registry>,
    /// The client that forwards cache misses to other nodes.
    pub peers: Arc<dyn Peers>,
    /// Creates HTTP clients for upstream registries.
    pub connector: Connector,
    /// The upstream from the node's configuration file, if any. It is used in addition to the upstreams in the
    /// replicated state.
    pub configured: Live<Option<Configured>>,
    /// The directory for the temporary files that buffer running downloads.
    pub spool_directory: PathBuf,
    /// This cluster's own host names, used to recognize image names that refer to it.
    pub own_names: OwnNames,
}

/// The pull-through cache, as it runs on one node.
pub struct Cache {
    local: Local,
    peers: Arc<dyn Peers>,
    connector: Connector,
    configured: Live<Option<Configured>>,
    own_names: OwnNames,
    /// The repositories into which an image set is currently copying. Eviction skips them, because a set protects an
    /// image's platforms and signatures only once the image is complete.
    copying: Turns<RepositoryName>,
    table: RwLock<Arc<Table>>,
    manifests: manifests::State,
    tags: tags::State,
    blobs: blobs::State,
    ranges: ranges::State,
    lists: lists::State,
    ahead: ahead::State,
    work: Shutdown,
}

impl Cache {
    /// Creates the cache and starts its background jobs, which run until `work` shuts down.
    pub fn start(parts: Parts, work: &Shutdown) -> Arc<Cache> {
        let cache = Arc::new(Cache {
            local: Local {
                log: parts.log,
                registry: parts.registry,
                subject: String::new(),
            },
            peers: parts.peers,
            connector: parts.connector,
            configured: parts.configured,
            own_names: parts.own_names,
            copying: Turns::default(),
            table: RwLock::default(),
            manifests: manifests::State::default(),
            tags: tags::State::default(),
            ranges: ranges::State::default(),
            lists: lists::State::default(),
            ahead: ahead::State::default(),
            blobs: blobs::State::new(parts.spool_directory),
            work: work.clone(),
        });
        cache
            .work
            .background("evict cached images", cache.clone().evict());
        sets::start(&cache);
        crate::selection::start(cache.local.clone(), work);
        cache
    }

    /// Returns the connector that creates clients for other registries.
    pub fn connector(&self) -> &Connector {
        &self.connector
    }

    pub(crate) fn now_ms(&self) -> u64 {
        self.work.clock().unix_ms()
    }

    pub(crate) fn local(&self) -> &Local {
        &self.local
    }

    /// Returns the name and settings of the upstream in the node's configuration file, if there is one.
    pub fn configured(&self) -> Option<(String, Upstream)> {
        let configured = Option::clone(&self.configured.get());
        configured.map(|one| (one.name, one.upstream))
    }

    fn writer(&self, upstream: &str) -> Local {
        self.local.acting_as(format!(
            "{}{upstream}",
            metadata::event::CACHE_SUBJECT_PREFIX
        ))
    }
}
