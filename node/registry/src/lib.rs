//! What a registry does: uploads, blobs, manifests, tags, referrers and lists, over a replicated log of metadata
//! and a replicated store of blobs.
//!
//! Promises:
//! - a blob or manifest is acknowledged only when W nodes hold it durably and the log says so (invariant I2);
//! - reads are linearizable unless the operator or the request chose otherwise (I4), content by digest is never wrong (I6);
//! - an upload session is usable only under the repository it was opened for (I14);
//! - a client that goes away leaves no half-done work: whatever changes something runs in a tracked task.
//!
//! Operations and the endpoints of the distribution spec they serve: [`Registry::blob_info`] and
//! [`Registry::open_blob`] (end-2), [`Registry::manifest_info`] and [`Registry::manifest`] (end-3),
//! [`Registry::start_upload`] (end-4a, 4c), [`Registry::push_blob`] (end-4b), [`Registry::append_upload`] (end-5),
//! [`Registry::finish_upload`] (end-6), [`Registry::put_manifest`] (end-7), [`Registry::tags`] (end-8),
//! [`Registry::delete_manifest`] and [`Registry::delete_tag`] (end-9), [`Registry::delete_blob`] (end-10),
//! [`Registry::mount_blob`] (end-11), [`Registry::referrers`] (end-12), [`Registry::upload_status`] (end-13),
//! [`Registry::cancel_upload`] (end-14).
//!
//! This crate must not know: HTTP, gRPC, Raft, RocksDB, or who is allowed to do what.

use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use bytes::Bytes;
use futures::Stream;
use metadata::ids::LogIndex;
use metadata::log::MetadataLog;
use replication::Replication;
use replication::peers::BlobPeers;
use runtime::{Live, Shutdown};
use storage::blob::BlobStore;
use tokio::sync::OnceCell;

use confirmed::Confirmed;
use gc::Gc;
use heal::Heal;
use pages::Pages;
use read_counts::ReadCounts;
use sessions::Sessions;
use tickets::Tickets;

mod absences;
mod append;
mod attachments;
mod backup;
pub mod blobs;
mod broken;
mod buffering;
mod confirmed;
mod consistency;
pub mod content;
mod download;
pub mod error;
mod facts;
mod failpoints;
pub mod fill;
mod finish;
mod freshness;
pub mod gc;
pub mod heal;
mod hedge;
mod jobs;
pub mod lists;
pub mod manifests;
mod memory;
mod objects;
pub mod open_blob;
pub mod options;
mod overload;
mod pages;
mod permit;
pub mod placement;
mod prefetch;
mod presence;
mod proxy;
mod read_counts;
pub mod read_level;
pub mod referrers;
pub mod routes;
mod seen_state;
mod sessions;
mod space;
mod staging;
mod tend;
mod tickets;
mod upload_owner;
pub mod uploads;
mod whole_list;
mod writable;

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "tests spawn tasks")]
mod tests;

pub use backup::{HOLD_TTL_MS, Located, is_hold_open};
pub use blobs::BlobInfo;
pub use download::{Client, Connection, Download};
pub use error::RegistryError;
pub use freshness::Freshness;
pub use lists::PageOf;
pub use manifests::{ManifestInfo, ManifestPut};
pub use memory::{MemoryBudget, Reservation, SMALL_BODY_BYTES};
pub use open_blob::{BlobSource, OpenBlob, Piece, Segment};
pub use options::{GcOptions, HealOptions, PrefetchOptions, RegistryOptions};
pub use overload::Refusals;
pub use pages::ListPage;
pub use permit::Permit;
pub use prefetch::{EdgeImage, WarmProgress, WarmState};
pub use presence::Copies;
pub use read_counts::ReadCount;
pub use read_level::{Bounds, Lag, ReadLevel, ReadOptions, ReadWish};
pub use referrers::Referrer;
pub use seen_state::SeenState;
pub use sessions::ticket_of_name;
pub use staging::Prepared;
pub use uploads::{Chunk, UploadState};
pub use whole_list::Listed;

/// The outcome of a registry operation.
pub type Result<T> = std::result::Result<T, RegistryError>;

/// Why a request body broke off.
pub type BodyError = Box<dyn std::error::Error + Send + Sync>;

/// A request body as it arrives.
pub type BodyStream = Pin<Box<dyn Stream<Item = std::result::Result<Bytes, BodyError>> + Send>>;

/// One request, as every operation needs to know it.
#[derive(Clone, Debug)]
pub struct Caller {
    /// Who asks; written to the history of what they change. Empty for anonymous.
    pub subject: String,
    /// The answer must see at least this log index (`Argosy-Min-Revision`).
    pub min_revision: Option<LogIndex>,
    /// How new the answer to a read must be (`Argosy-Read`); `None` leaves it to the operator.
    pub wish: Option<ReadWish>,
    /// When the client stops waiting. Time that a body takes to arrive does not count: after it the operation
    /// has at least [`RegistryOptions::copies_timeout`].
    pub deadline: Instant,
    /// What the request has seen of the state so far.
    pub seen: SeenState,
    /// The registry's host as a manifest push names it; otherwise empty.
    pub host: String,
    /// The time that a copying client gives the tags of a manifest push; zero: unknown.
    pub source_time: Option<metadata::ids::Timestamp>,
    /// Decides about the caller's writes where they commit; `None`: they were authorized before.
    pub permit: Option<Permit>,
    /// False if the caller lacks the role `maintain`, so that a manifest push must not remove a signature.
    pub may_delete: bool,
    /// True if another node has admitted the request and forwarded it to this one.
    pub is_forwarded: bool,
}

impl Caller {
    /// An anonymous caller at the configured read level.
    pub fn until(deadline: Instant) -> Caller {
        Caller {
            subject: String::new(),
            min_revision: None,
            wish: None,
            deadline,
            seen: SeenState::default(),
            host: String::new(),
            source_time: None,
            permit: None,
            may_delete: true,
            is_forwarded: false,
        }
    }
}

/// An answer and the log index of the state it saw, or made.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Seen<T> {
    /// `Argosy-Revision`.
    pub revision: LogIndex,
    /// The answer.
    pub value: T,
}

/// The services of one node. Shared by every front.
pub struct Registry {
    log: Arc<dyn MetadataLog>,
    blobs: Arc<dyn BlobStore>,
    replication: Arc<Replication>,
    peers: Arc<dyn BlobPeers>,
    options: Live<RegistryOptions>,
    shutdown: Shutdown,
    tickets: Arc<Tickets>,
    sessions: Sessions,
    pages: Pages,
    memory: MemoryBudget,
    /// Read once: it never changes.
    upload_key: OnceLock<Bytes>,
    /// Set once this process has seen a state that is not older than any it acted on before it was started.
    caught_up: OnceCell<()>,
    confirmed: Arc<Confirmed>,
    read_counts: ReadCounts,
    gc: Gc,
    heal: Heal,
    warming: prefetch::Warming,
    routes: routes::CachedTable,
    proxied: routes::Proxied,
    started: Instant,
}

impl Registry {
    /// A registry over its parts. Must be called within a tokio runtime: it tends upload sessions in the background
    /// until `shutdown` closes.
    pub fn new(
        log: Arc<dyn MetadataLog>,
        blobs: Arc<dyn BlobStore>,
        replication: Arc<Replication>,
        peers: Arc<dyn BlobPeers>,
        options: impl Into<Live<RegistryOptions>>,
        shutdown: Shutdown,
    ) -> Arc<Registry> {
        let live = options.into();
        let options = live.get();
        let tickets = Tickets::new(log.clone(), shutdown.clone(), options.upload_ttl_ms);
        let sessions = Sessions::new(options.uploads_max);
        let (gc, rounds) = Gc::new();
        let pages = Pages::new(options.list_cache_bytes);
        let heal = Heal::new(&options.heal);
        let memory = MemoryBudget::new(options.request_memory_bytes)
            .with_uploads(options.upload_memory_bytes);
        let registry = Arc::new(Registry {
            log,
            blobs,
            replication,
            peers,
            options: live,
            shutdown,
            tickets,
            sessions,
            pages,
            memory,
            upload_key: OnceLock::new(),
            caught_up: OnceCell::new(),
            confirmed: Arc::default(),
            read_counts: ReadCounts::default(),
            gc,
            heal,
            warming: prefetch::Warming::default(),
            routes: routes::CachedTable::default(),
            proxied: routes::Proxied::default(),
            started: runtime::now(),
        });
        let refused_uploads = Arc::<Registry>::downgrade(&registry);
        registry.replication.cache().displace(refused_uploads);
        tend::start(&registry);
        buffering::start(&registry);
        confirmed::start(&registry);
        heal::start(&registry);
        fill::start(&registry);
        absences::start(&registry);
        prefetch::start(&registry);
        gc::start(&registry, rounds);
        registry
    }

    /// Returns the size of the largest manifest that may be pushed.
    pub fn manifest_max_bytes(&self) -> u64 {
        self.options.get().manifest_max_bytes
    }

    /// The budget that everything buffered for requests draws on.
    pub fn memory(&self) -> &MemoryBudget {
        &self.memory
    }
}
