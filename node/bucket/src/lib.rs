//! Blobs in object storage.
//!
//! The bucket is one more holder, [`NodeId::BUCKET`](metadata::ids::NodeId::BUCKET), and its copy is all that a blob needs. An
//! object's key has the ticket under which it was written, and the state records that ticket. Only an open ticket can be
//! recorded, so an object whose ticket is closed and not recorded is garbage for good: however late its delete arrives,
//! a blob that was pushed again has another key.
//!
//! This crate must not know HTTP servers, gRPC or Raft.

mod damage;
mod failures;
mod hold;
mod holder;
mod journal;
mod keys;
mod lease;
mod leave;
mod live;
mod migrate;
mod open;
mod owner;
mod reserve;
mod scrub;
mod setup;
mod status;
mod stream;
mod sweep;
mod take_over;
#[cfg(test)]
mod tests;
mod trash;
mod upload;
mod versions;
mod walk;

use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use metadata::command::Command;
use metadata::log::{self, LogError, MetadataLog, Ownership};
use metadata::resource::Invalid;
use metadata::response::{Rejection, Response};
use metadata::view::{MetadataView, ViewError};
use parking_lot::Mutex;
use runtime::{Clock, Shutdown};
use storage::blob::BlobStore;
use tokio::sync::{Notify, Semaphore, watch};

pub use hold::Hold;
pub use journal::{Load, Loader, Replica};
pub use open::{BucketOptions, Store};
pub use status::{in_use, status};

const PROPOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// For a small object, with its retries.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Why the bucket did not help.
#[derive(Debug, thiserror::Error)]
pub enum BucketError {
    /// The object store failed.
    #[error("{}", objects::describe(.0))]
    Store(#[from] object_store::Error),
    /// The object store is silent.
    #[error("the bucket does not respond")]
    Timeout,
    /// Its settings are wrong.
    #[error(transparent)]
    Invalid(#[from] Invalid),
    /// Another cluster keeps its blobs there, and each would delete the other's.
    #[error(
        "the bucket holds the blobs of another cluster ({0}); start with its data directory, use another prefix, or run \
         `clusterctl bucket restore` on an empty node if it kept its metadata there"
    )]
    Foreign(String),
    /// The bucket has heartbeats of this cluster that this state never made.
    #[error(
        "this node is fenced: its data directory is a copy, or older than the bucket; run `clusterctl bucket leave` on a copy, or \
         `clusterctl bucket claim` to keep this state"
    )]
    Fenced,
    /// What this node writes does not reach the bucket of the others.
    #[error(
        "this node's bucket is a copy of the cluster's, or lags behind it; correct its bucket.url and bucket.endpoint, or run \
         `clusterctl bucket claim` if all nodes have moved to that copy"
    )]
    Stale,
    /// The leader has not read what this node wrote.
    #[error("the leader has not confirmed yet that this node uses its bucket")]
    Unproven,
    /// The reserve is spent.
    #[error(
        "the bucket is full, and takes no blobs; enlarge it, or delete images and run `clusterctl gc run --now`"
    )]
    Full,
    /// A request has failed, and no request like it has succeeded since.
    #[error("{0}")]
    Failing(String),
    /// Its owner's lease has not ended.
    #[error("the bucket is leased to another cluster or copy ({0}), which must stop first")]
    Live(String),
    /// The owner object changed between a read and a write.
    #[error("another node wrote the bucket's owner object at the same time")]
    Contested,
    /// An object with metadata is missing or corrupt.
    #[error("the bucket's {0} is missing or corrupt")]
    Damaged(String),
    /// Nobody can tell whose the bucket is.
    #[error(
        "the bucket's argosy/owner is unreadable or corrupt; run `clusterctl bucket claim`, on an empty node after `bucket \
         restore --allow-missing`"
    )]
    OwnerDamaged,
    /// The owner object does not know the newest metadata.
    #[error(
        "the bucket has gone back in time: its argosy/owner is older than its metadata; `clusterctl bucket restore \
         --allow-missing` restores the newest that is there"
    )]
    RolledBack,
    /// A new cluster would take the objects for garbage.
    #[error(
        "the prefix holds a registry but no argosy/owner; put it back, use another prefix, or run `clusterctl bucket claim`, \
         on an empty node after `bucket restore --allow-missing`"
    )]
    Ownerless,
    /// Nothing can be restored.
    #[error("the bucket holds no registry under this prefix")]
    NoJournal,
    /// The cluster has never used it, or has left it.
    #[error("this cluster keeps no blobs in the bucket")]
    NotInUse,
    /// Another bucket is configured after `bucket leave`.
    #[error(
        "the cluster has left its bucket; run `clusterctl bucket leave --cancel` to use this one"
    )]
    Left,
    /// The cluster keeps its blobs in another bucket.
    #[error(
        "this cluster's blobs are in {0}, and the configured bucket is neither that nor a copy of it"
    )]
    Other(String),
    /// The blob could not be read, or is corrupt.
    #[error("failed to read the blob: {0}")]
    Source(String),
    /// The metadata could not be read or written.
    #[error("{0}")]
    Io(#[from] std::io::Error),
    /// The log did not decide.
    #[error(transparent)]
    Log(#[from] LogError),
    /// The log refused.
    #[error("{0}")]
    Rejected(Rejection),
    /// The state cannot be read.
    #[error(transparent)]
    View(#[from] ViewError),
}

impl BucketError {
    fn is_full(&self) -> bool {
        matches!(self, BucketError::Store(error) if objects::is_full(error))
    }
}

type Result<T> = std::result::Result<T, BucketError>;

async fn promptly<T>(request: impl Future<Output = object_store::Result<T>>) -> Result<T> {
    Ok(tokio::time::timeout(REQUEST_TIMEOUT, request)
        .await
        .map_err(|_| BucketError::Timeout)??)
}

/// How the bucket is maintained.
#[derive(Clone)]
pub struct Upkeep {
    /// Set if the metadata goes to the bucket too.
    pub replica: Option<Arc<dyn Replica>>,
    /// Between two renewals of the lease.
    pub heartbeat_ms: u32,
    /// How long garbage stays, in log time.
    pub trash_ttl_ms: u64,
    /// Between the starts of two scrubs.
    pub scrub_interval: Duration,
    /// 0: no limit.
    pub scrub_bytes_per_second: u64,
    /// What scheduled scrubs may read in 30 days; 0: no limit.
    pub scrub_bytes_per_month: u64,
    /// Otherwise a scrub compares only sizes.
    pub scrubs_content: bool,
}

impl Default for Upkeep {
    fn default() -> Upkeep {
        Upkeep {
            replica: None,
            heartbeat_ms: 5000,
            trash_ttl_ms: 86_400_000,
            scrub_interval: Duration::from_secs(14 * 86_400),
            scrub_bytes_per_second: 20 << 20,
            scrub_bytes_per_month: 100 << 30,
            scrubs_content: true,
        }
    }
}

impl Upkeep {
    fn heartbeat(&self) -> Duration {
        Duration::from_millis(self.heartbeat_ms.into())
    }
}

/// One node's access to the bucket.
pub struct Bucket {
    store: Store,
    log: Arc<dyn MetadataLog>,
    blobs: Arc<dyn BlobStore>,
    upkeep: Upkeep,
    clock: Clock,
    /// Names this process in heartbeats.
    session: String,
    first_contact: OnceLock<Instant>,
    beating: tokio::sync::Mutex<()>,
    /// The last heartbeat that this process wrote.
    last_beat: AtomicU64,
    /// When the store was last seen to be this cluster's.
    verified: Mutex<Option<Instant>>,
    failures: failures::Failures,
    reserve: reserve::State,
    hold: hold::State,
    /// A check and several pushes may all want a proof.
    proving: tokio::sync::Mutex<()>,
    /// The sweep and an operator may both empty the trash.
    deleting: tokio::sync::Mutex<()>,
    trash_now: Arc<Notify>,
    /// What was trashed before this log time is due at once, because an operator's sweep has failed on it.
    trash_due_ms: AtomicU64,
    check_now: Notify,
    ownership: watch::Sender<Ownership>,
    journal: journal::State,
    suspects: damage::Suspects,
    /// A check and the repair job may find the same damaged object.
    replacing: runtime::Turns<oci::Digest>,
    /// Requests that no scrub has begun for. A flag would lose one that arrives while a scrub begins.
    scrub_requests: AtomicU64,
    wants_walk: AtomicBool,
    /// For the parts of all uploads, in bytes.
    memory: Semaphore,
}

impl Bucket {
    /// Sends nothing yet.
    pub fn new(store: Store, log: Arc<dyn MetadataLog>, blobs: Arc<dyn BlobStore>) -> Arc<Bucket> {
        Bucket::with_upkeep(store, log, blobs, Upkeep::default())
    }

    /// [`Bucket::new`] with other settings.
    pub fn with_upkeep(
        store: Store,
        log: Arc<dyn MetadataLog>,
        blobs: Arc<dyn BlobStore>,
        upkeep: Upkeep,
    ) -> Arc<Bucket> {
        Bucket::with_clock(store, log, blobs, upkeep, Clock::default())
    }

    /// [`Bucket::with_upkeep`] with the node's clock.
    pub fn with_clock(
        store: Store,
        log: Arc<dyn MetadataLog>,
        blobs: Arc<dyn BlobStore>,
        upkeep: Upkeep,
        clock: Clock,
    ) -> Arc<Bucket> {
        Arc::new(Bucket {
            upkeep,
            clock,
            session: format!("{:016x}", rand::random::<u64>()),
            first_contact: OnceLock::new(),
            beating: tokio::sync::Mutex::default(),
            last_beat: AtomicU64::new(0),
            store,
            log,
            blobs,
            verified: Mutex::default(),
            failures: failures::Failures::default(),
            reserve: reserve::State::default(),
            hold: hold::State::default(),
            proving: tokio::sync::Mutex::default(),
            deleting: tokio::sync::Mutex::default(),
            trash_now: Arc::default(),
            trash_due_ms: AtomicU64::new(0),
            check_now: Notify::new(),
            ownership: watch::Sender::new(Ownership::Unconfirmed),
            journal: journal::State::default(),
            suspects: damage::Suspects::default(),
            replacing: runtime::Turns::default(),
            scrub_requests: AtomicU64::new(0),
            wants_walk: AtomicBool::new(false),
            memory: Semaphore::new(upload::MEMORY_BYTES),
        })
    }

    /// Takes the bucket into use, moves blobs there and deletes its garbage, until `work` closes. The whole bucket is
    /// listed every `walk_interval`.
    pub fn start(self: &Arc<Self>, walk_interval: Duration, work: &Shutdown) {
        work.background("lease the bucket", self.clone().keep_lease(work.clone()));
        work.background("save the metadata", self.clone().ship(work.clone()));
        work.background("compact the metadata", self.clone().compact(work.clone()));
        work.background("scrub the bucket", self.clone().scrub(work.clone()));
        work.background("repair objects", self.clone().repair(work.clone()));
        work.background("recheck objects", self.clone().recheck(work.clone()));
        work.background("check the bucket", self.clone().watch(work.clone()));
        work.background("repeat failed requests", self.clone().retry(work.clone()));
        work.background("read the proofs", self.clone().judge_proofs(work.clone()));
        work.background("keep the reserve", self.clone().keep_reserve(work.clone()));
        work.background(
            "empty the bucket's trash",
            self.clone().tend_trash(walk_interval, work.clone()),
        );
        work.background(
            "move blobs to the bucket",
            self.clone().migrate(work.clone()),
        );
        work.background(
            "sweep the bucket",
            self.clone().sweep(walk_interval, work.clone()),
        );
    }

    fn look<T>(
        &self,
        query: impl FnOnce(&dyn MetadataView) -> std::result::Result<T, ViewError>,
    ) -> Result<T> {
        Ok(log::read(&*self.log, query)?)
    }

    async fn barrier(&self) -> Result<()> {
        Ok(self
            .log
            .barrier(runtime::now() + PROPOSE_TIMEOUT)
            .await
            .map(drop)?)
    }

    async fn propose(&self, command: Command) -> Result<Response> {
        self.propose_as("", command).await
    }

    async fn propose_as(&self, subject: &str, command: Command) -> Result<Response> {
        match self
            .log
            .propose(command, subject, runtime::now() + PROPOSE_TIMEOUT)
            .await?
            .response
        {
            Response::Rejected(rejection) => Err(BucketError::Rejected(rejection)),
            response => Ok(response),
        }
    }
}
