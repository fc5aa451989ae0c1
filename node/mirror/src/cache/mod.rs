//! The pull-through cache.
//!
//! Each repository's manifests and each blob have an owner among the nodes, chosen by rendezvous hashing. Other nodes
//! forward their misses to it, and it fetches once for all who wait. Ownership only saves requests: two nodes that both
//! fetch store the same content.

mod blobs;
mod download;
mod evict;
mod lists;
mod locate;
mod manifests;
mod names;
mod reach;
mod sets;
mod spool;
mod upstreams;
mod view;

use std::path::PathBuf;
use std::sync::{Arc, LazyLock};

use async_trait::async_trait;
use futures::stream::BoxStream;
use metadata::ids::NodeId;
use metadata::log::MetadataLog;
use metadata::placement::Topology;
use oci::{Algorithm, Digest, RepositoryName};
use parking_lot::RwLock;
use proto::mirror::{BlobFrame, FetchRequest, FetchedManifest};
use proto::resource::{RemoteSecret, Upstream};
use registry::Registry;
use runtime::metrics::Counter;
use runtime::{Shutdown, Turns};

pub use blobs::Blob;
pub use download::{BlobRequest, Content, Presence, PullError};
pub use locate::{Location, OwnNames};
pub use names::{Place, Wanted};
pub use reach::Reach;
pub use upstreams::{Target, Upstreams, is_cached, secret_name};

use self::upstreams::{Entry, Table};
use crate::Result;
use crate::local::Local;
use crate::remote::Connector;

static LOOKUPS: LazyLock<Counter<2>> = LazyLock::new(|| {
    Counter::new(
        "argosy_upstream_lookups_total",
        "Manifest lookups in the pull-through cache, by outcome.",
        ["upstream", "outcome"],
    )
});

/// The other nodes. `None` means that the node did not take the request.
#[async_trait]
pub trait Peers: Send + Sync + 'static {
    /// Those that responded lately.
    fn reachable(&self) -> Vec<NodeId>;
    /// Calls [`Cache::serve_manifest`] there.
    async fn manifest(&self, node: NodeId, request: FetchRequest) -> Option<FetchedManifest>;
    /// Calls [`Cache::serve_blob`] there. A broken stream ends with a failure.
    async fn blob(
        &self,
        node: NodeId,
        request: FetchRequest,
    ) -> Option<BoxStream<'static, BlobFrame>>;
}

/// An upstream in the node's configuration.
#[derive(Clone, Debug, PartialEq)]
pub struct Configured {
    /// The prefix of its repositories.
    pub name: String,
    /// With a normalised endpoint.
    pub upstream: Upstream,
    /// Its password.
    pub secret: RemoteSecret,
}

/// What the cache stands on.
pub struct Parts {
    /// The state.
    pub log: Arc<dyn MetadataLog>,
    /// Stores and serves what was fetched.
    pub registry: Arc<Registry>,
    /// Reaches owners.
    pub peers: Arc<dyn Peers>,
    /// Reaches upstreams.
    pub connector: Connector,
    /// Besides those in the state.
    pub configured: Option<Configured>,
    /// For the unnamed files of downloads under way.
    pub spool_directory: PathBuf,
    /// Tells this cluster from other registries.
    pub own_names: OwnNames,
}

/// One node's part of the cache.
pub struct Cache {
    local: Local,
    peers: Arc<dyn Peers>,
    connector: Connector,
    configured: Option<Arc<Entry>>,
    configured_secret: RemoteSecret,
    own_names: OwnNames,
    /// Repositories that an image set is copying to. A platform or signature is kept only once the whole image is there.
    copying: Turns<RepositoryName>,
    table: RwLock<Arc<Table>>,
    manifests: manifests::State,
    blobs: blobs::State,
    work: Shutdown,
}

impl Cache {
    /// Starts the cache, and eviction until `work` closes.
    pub fn start(parts: Parts, work: &Shutdown) -> Arc<Cache> {
        let configured = parts
            .configured
            .map(|one| (Entry::new(one.name, one.upstream, None), one.secret));
        let (configured, secret) = configured.unzip();
        let cache = Arc::new(Cache {
            local: Local {
                log: parts.log,
                registry: parts.registry,
                subject: String::new(),
            },
            peers: parts.peers,
            connector: parts.connector,
            configured,
            configured_secret: secret.unwrap_or_default(),
            own_names: parts.own_names,
            copying: Turns::default(),
            table: RwLock::default(),
            manifests: manifests::State::default(),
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

    /// How this node reaches other registries.
    pub fn connector(&self) -> &Connector {
        &self.connector
    }

    pub(crate) fn now_ms(&self) -> u64 {
        self.work.clock().unix_ms()
    }

    pub(crate) fn local(&self) -> &Local {
        &self.local
    }

    /// The upstream in the node's configuration, with its name.
    pub fn configured(&self) -> Option<(&str, &Upstream)> {
        self.configured
            .as_ref()
            .map(|entry| (entry.name.as_str(), &entry.settings))
    }

    fn writer(&self, upstream: &str) -> Local {
        self.local.acting_as(format!(
            "{}{upstream}",
            metadata::event::CACHE_SUBJECT_PREFIX
        ))
    }

    /// The nodes to try for `key`, in order, before this one fetches by itself.
    fn owners(&self, target: &Target, key: &str) -> Result<Vec<NodeId>> {
        let (topology, me, reachable) = (
            self.local.look(Topology::load)?,
            self.local.log.node_id(),
            self.peers.reachable(),
        );
        let rule = [topology.rule_of(&target.local)];
        let mut nodes = topology.up();
        nodes.retain(|node| {
            topology.may_store(&rule, *node) && (*node == me || reachable.contains(node))
        });
        nodes.sort_by_cached_key(|node| {
            Digest::of(Algorithm::Sha256, format!("{node} {key}").as_bytes())
        });
        Ok(nodes.into_iter().take_while(|node| *node != me).collect())
    }
}
