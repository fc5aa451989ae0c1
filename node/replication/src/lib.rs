//! Movement of blobs between nodes.
//!
//! **Promises**: a push that says "durable" was verified, synced and pinned by the peer (invariant I2); bytes flow to
//! the peers while they arrive; a copy is counted only under an open ticket its node pinned first (protocols.md 6.3);
//! nobody receives a complete blob whose digest is wrong (I6); a blob is fetched once per node however many clients
//! wait for it; one push or fetch holds about 1 MiB of memory besides the windows of its transport.
//!
//! **Must not know** HTTP, repositories' contents, who may do what, or how the log is replicated.
//!
//! [`Replication`] is what services use; [`client::GrpcPeers`] and [`server::BlobServer`] are the two ends of the
//! wire; `memory::MemoryPeers` replaces both in tests of services.

pub mod cache;
pub mod client;
mod contact;
mod convert;
mod demand;
pub mod error;
mod fetch;
mod follow;
#[cfg(feature = "doubles")]
pub mod memory;
pub mod objects;
pub mod obstacles;
mod options;
pub mod peers;
pub mod placement;
mod placements;
mod reports;
pub mod server;
mod spread;
mod state;
#[cfg(test)]
mod testing;
mod tickets;
mod transport;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::atomic::{AtomicBool, AtomicU64};

use metadata::command::{CloseTickets, Command};
use metadata::ids::TicketId;
use metadata::log::{LogError, MetadataLog};
use metadata::response::Response;
use runtime::{Pacer, Shutdown};
use storage::blob::BlobStore;
use tokio::sync::Semaphore;

pub use contact::Contact;
pub use fetch::{FetchReader, FetchedBytes};
pub use options::{COMMIT_TIMEOUT, ReplicationOptions};
pub use reports::NodeReport;
pub use spread::{Copies, Spread};
pub use transport::channel;

use crate::cache::Cache;
use crate::fetch::Fetches;
use crate::peers::BlobPeers;
use crate::placements::Placements;
use crate::tickets::RepairTickets;

/// Copies blobs to other nodes and reads them from there.
pub struct Replication {
    log: Arc<dyn MetadataLog>,
    blobs: Arc<dyn BlobStore>,
    peers: Arc<dyn BlobPeers>,
    objects: Option<Arc<dyn objects::ObjectHolder>>,
    options: ReplicationOptions,
    shutdown: Shutdown,
    fetches: Fetches,
    cache: Cache,
    repair_tickets: RepairTickets,
    placements: Placements,
    /// Of all copies that nobody reads, together.
    repair_pacer: Pacer,
    rebalance_pacer: Pacer,
    /// Bytes of memory left for copies that go on after their commit.
    straggler_memory: Semaphore,
    downloads: parking_lot::Mutex<Option<proto::blob::Downloads>>,
    /// This node's obstacles, or `None` until the node has published them for the first time.
    obstacles: parking_lot::Mutex<Option<Vec<obstacles::Obstacle>>>,
    /// These two are fields of this node's [`NodeReport`]. They are refreshed every second, because they require a read.
    awaits_offer: AtomicBool,
    corrupt_last_copies: AtomicU64,
}

impl Replication {
    /// Replication of one node. Must be called within a tokio runtime: what fetches left behind before a restart is
    /// discarded in the background.
    pub fn new(
        log: Arc<dyn MetadataLog>,
        blobs: Arc<dyn BlobStore>,
        peers: Arc<dyn BlobPeers>,
        options: ReplicationOptions,
        shutdown: Shutdown,
    ) -> Arc<Replication> {
        Replication::with_objects(log, blobs, peers, None, options, shutdown)
    }

    /// The same on a node that can reach object storage, and caches what is there.
    pub fn with_objects(
        log: Arc<dyn MetadataLog>,
        blobs: Arc<dyn BlobStore>,
        peers: Arc<dyn BlobPeers>,
        objects: Option<Arc<dyn objects::ObjectHolder>>,
        options: ReplicationOptions,
        shutdown: Shutdown,
    ) -> Arc<Replication> {
        let fetches = Fetches::new(options.fetches_max);
        let cache = Cache::new(log.clone(), blobs.clone(), options.cache_max_bytes)
            .of_bucket(objects.is_some());
        let repair_pacer = Pacer::new(options.repair_bytes_per_second);
        let rebalance_pacer = Pacer::new(options.rebalance_bytes_per_second);
        let straggler_memory = Semaphore::new(options.straggler_memory_bytes);
        let placements = Placements::start(log.clone(), options.propose_timeout, &shutdown);
        let replication = Arc::new(Replication {
            log,
            blobs,
            peers,
            objects,
            options,
            shutdown,
            fetches,
            cache,
            repair_tickets: RepairTickets::default(),
            placements,
            repair_pacer,
            rebalance_pacer,
            straggler_memory,
            downloads: parking_lot::Mutex::default(),
            awaits_offer: AtomicBool::new(true),
            corrupt_last_copies: AtomicU64::default(),
            obstacles: parking_lot::Mutex::default(),
        });
        let cleaner = replication.clone();
        replication.shutdown.spawn("fetch leftovers", async move {
            let leftovers = |name: &str| cleaner.fetches.is_leftover(name);
            discard_staged(cleaner.blobs.as_ref(), leftovers).await;
        });
        let owner = replication.clone();
        replication
            .shutdown
            .background("expire partial blobs", async move {
                owner.expire_partials().await
            });
        let tended = replication.clone();
        replication
            .shutdown
            .spawn("maintain the blob cache", async move {
                tended.cache.tend(&tended.shutdown).await;
            });
        replication
    }

    /// What this node keeps of what is read through it, if it is an edge.
    pub fn cache(&self) -> &Cache {
        &self.cache
    }

    /// Blobs that began to arrive from other nodes since the start, however many read them.
    pub fn transfers(&self) -> u64 {
        self.fetches.started.load(Ordering::Relaxed)
    }

    /// Proposes on behalf of the cluster itself.
    async fn propose(&self, command: Command) -> Result<Response, LogError> {
        let deadline = runtime::now() + self.options.propose_timeout;
        Ok(self.log.propose(command, "", deadline).await?.response)
    }

    /// Closes a repair ticket, unless its last use has closed it.
    async fn close_ticket(&self, ticket: TicketId) {
        if state::is_closed(self.log.as_ref(), ticket).unwrap_or(false) {
            return;
        }
        let command = Command::CloseTickets(CloseTickets {
            tickets: vec![ticket],
        });
        if let Err(error) = self.propose(command).await {
            tracing::debug!(%ticket, %error, "failed to close a repair ticket; it will expire");
        }
    }
}

/// Discards what was staged under the names that `unwanted` picks.
async fn discard_staged(blobs: &dyn BlobStore, unwanted: impl Fn(&str) -> bool) {
    let names = match blobs.staged_names().await {
        Ok(names) => names,
        Err(error) => {
            tracing::warn!(%error, "failed to list staged files");
            return;
        }
    };
    for name in names.iter().filter(|name| unwanted(name)) {
        if let Err(error) = blobs.discard_name(name).await {
            tracing::warn!(name, %error, "failed to discard a file staged before the restart");
        }
    }
}
