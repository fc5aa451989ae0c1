//! Stores blobs in object storage.
//!
//! The bucket is treated as one more node that holds blobs, [`NodeId::BUCKET`](metadata::ids::NodeId::BUCKET). A blob
//! in the bucket needs no other copy.
//!
//! Each object is written under a ticket, which is the lease of an upload. The object's key contains the ticket's ID,
//! and the replicated state records that ID for the blob. The ID can be recorded only while the ticket is open, so if
//! the ticket closes first, the object is garbage forever. A delayed delete is therefore safe: if the blob is pushed
//! again, it gets a different key.
//!
//! This crate must not depend on HTTP servers, gRPC or Raft.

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
mod over_quota;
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

pub use failures::Outage;
pub use hold::Hold;
pub use journal::{Load, Loader, Replica, ScratchState};
pub use open::{BucketOptions, Store};
pub use status::{in_use, status};

const PROPOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for a request for a small object, including all retries.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// An error from an operation on the bucket.
#[derive(Debug, thiserror::Error)]
pub enum BucketError {
    /// The object store failed.
    #[error("{}", objects::describe(.0))]
    Store(#[from] object_store::Error),
    /// The object store did not respond in time.
    #[error("the bucket does not respond")]
    Timeout,
    /// The bucket's settings are invalid.
    #[error(transparent)]
    Invalid(#[from] Invalid),
    /// The prefix belongs to another cluster. If two clusters shared it, each would delete the other's blobs as
    /// garbage.
    #[error(
        "the bucket holds the blobs of another cluster ({0}). Start this node with that cluster's \
         data directory, or use another prefix. If that cluster kept its metadata in the bucket, \
         you can also run `clusterctl bucket restore` on an empty node"
    )]
    Foreign(String),
    /// The bucket has a heartbeat with this cluster's ID that is missing from this node's state. The data directory is
    /// therefore a copy, or out of date.
    #[error(
        "this node is fenced: it may not write to the bucket, because its data directory is a \
         copy or is older than the bucket. To run this cluster without the bucket, run \
         `clusterctl bucket leave`. To make this cluster the bucket's owner, run `clusterctl \
         bucket claim`"
    )]
    Fenced,
    /// This node is connected to a copy of the bucket, so the other nodes would not see its writes.
    #[error(
        "this node's bucket is a copy of the cluster's bucket, or lags behind it. Correct \
         bucket.url and bucket.endpoint on this node. If you have moved all nodes to that copy, \
         run `clusterctl bucket claim`"
    )]
    Stale,
    /// This node has written a test object to prove that it uses the same bucket as the leader, but the leader has not
    /// read that object yet.
    #[error("the leader has not confirmed yet that this node uses the same bucket as the leader")]
    Unproven,
    /// The bucket is full, and the remaining space is reserved for metadata.
    #[error(
        "the bucket is full, so no blobs can be pushed; enlarge it, or delete images and run \
         `clusterctl gc run --now`. If the bucket is over its quota, that command can free only \
         the images that were deleted before writes began to fail"
    )]
    Full,
    /// The bucket refuses all writes, and none of the remaining garbage can be deleted safely without a write.
    #[error(
        "the bucket refuses every write, so the cluster cannot update the bucket's copy of the \
         metadata, which may still need these objects. Raise the bucket's quota or enlarge the \
         store, and run `clusterctl gc run --now` again"
    )]
    OverQuota,
    /// The bucket refuses all writes, and the attempt to delete its garbage failed too, because a read or a delete
    /// failed.
    #[error("failed to free space in the bucket, which refuses every write: {0}")]
    NotFreed(String),
    /// The blobs that are only in the bucket do not fit on the nodes' disks.
    #[error(
        "the blobs in the bucket do not fit on the nodes: the disks need {} more free space for \
         the copies. Enlarge the disks, add nodes, or delete images and run `clusterctl gc run --now`",
        bytesize::ByteSize(*.0).display().iec()
    )]
    NoRoomToLeave(u64),
    /// An earlier request to the bucket failed, and no equivalent request has succeeded since.
    #[error("{0}")]
    Failing(String),
    /// Another cluster, or a clone of this cluster, still holds the lease on the bucket.
    #[error(
        "the bucket is leased to another cluster or to a copy of this cluster ({0}); the cluster \
         that holds the lease must stop first"
    )]
    Live(String),
    /// The owner object changed between a read and a write.
    #[error("another node wrote the bucket's owner object at the same time")]
    Contested,
    /// An object with metadata is missing or corrupt.
    #[error("the bucket's {0} is missing or corrupt")]
    Damaged(String),
    /// The owner object is unreadable or corrupt, so it is unknown which cluster owns the prefix.
    #[error(
        "the bucket's argosy/owner is unreadable or corrupt. Run `clusterctl bucket claim` to \
         write that object again. If this node is empty, run `clusterctl bucket restore \
         --allow-missing` first"
    )]
    OwnerDamaged,
    /// The owner object is older than the newest metadata in the bucket.
    #[error(
        "the bucket has gone back in time: its object argosy/owner is older than the metadata \
         stored there. Run `clusterctl bucket restore --allow-missing` to restore the newest \
         metadata that the bucket has"
    )]
    RolledBack,
    /// The prefix has objects but no owner object. A new cluster must not use it, because it would delete those objects
    /// as garbage.
    #[error(
        "the prefix holds a registry but no argosy/owner object. Restore that object, or use \
         another prefix. To take the prefix over, run `clusterctl bucket claim`. If this node is \
         empty, run `clusterctl bucket restore --allow-missing` first"
    )]
    Ownerless,
    /// The prefix has no metadata to restore from.
    #[error("the bucket holds no registry under this prefix")]
    NoJournal,
    /// The cluster has never used the bucket, or has moved its blobs out of it.
    #[error("this cluster keeps no blobs in the bucket")]
    NotInUse,
    /// The cluster has left its bucket with `bucket leave`, and a different bucket is configured.
    #[error(
        "the cluster has left its bucket, but a different bucket is now configured. After \
         `bucket leave`, the cluster uses no bucket until that command is cancelled; run \
         `clusterctl bucket leave --cancel` to start using the new bucket"
    )]
    Left,
    /// The cluster keeps its blobs in another bucket.
    #[error(
        "this cluster's blobs are in {0}, and the configured bucket is neither that bucket nor a \
         copy of it"
    )]
    Other(String),
    /// The blob could not be read, or is corrupt.
    #[error("failed to read the blob: {0}")]
    Source(String),
    /// The metadata could not be read or written.
    #[error("{0}")]
    Io(#[from] std::io::Error),
    /// A Raft proposal or read did not complete, for example because there is no leader.
    #[error(transparent)]
    Log(#[from] LogError),
    /// The state machine rejected the command.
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

/// The settings of the bucket's background jobs.
#[derive(Clone)]
pub struct Upkeep {
    /// The source of the metadata to save in the bucket, or `None` if the bucket stores only blobs.
    pub replica: Option<Arc<dyn Replica>>,
    /// The interval between two renewals of the lease, in milliseconds.
    pub heartbeat_ms: u32,
    /// How long an unused object is kept before it is deleted, in milliseconds of the cluster's replicated clock.
    pub trash_ttl_ms: u64,
    /// The time from the start of one scrub to the start of the next.
    pub scrub_interval: Duration,
    /// The maximum rate at which a scrub reads, or 0 for no limit.
    pub scrub_bytes_per_second: u64,
    /// The maximum number of bytes that scheduled scrubs may read in 30 days, or 0 for no limit.
    pub scrub_bytes_per_month: u64,
    /// True if a scrub downloads objects and verifies their digests. If false, it only checks their sizes.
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

/// A node's connection to the bucket, with the state of its background jobs.
pub struct Bucket {
    store: Store,
    log: Arc<dyn MetadataLog>,
    blobs: Arc<dyn BlobStore>,
    upkeep: Upkeep,
    clock: Clock,
    /// A random ID that identifies this process in heartbeats.
    session: String,
    first_contact: OnceLock<Instant>,
    beating: tokio::sync::Mutex<()>,
    /// The sequence number of the last heartbeat that this process wrote. It is lowered if the bucket turns out to have
    /// an older heartbeat.
    last_beat: AtomicU64,
    /// The time of the last successful check that this cluster owns the prefix.
    verified: Mutex<Option<Instant>>,
    failures: failures::Failures,
    reserve: reserve::State,
    hold: hold::State,
    /// Serializes attempts to prove that this node uses the leader's bucket. The periodic check and several pushes may
    /// try at the same time.
    proving: tokio::sync::Mutex<()>,
    /// Keeps the background job and an operator's request from emptying the trash at the same time.
    deleting: tokio::sync::Mutex<()>,
    trash_now: Arc<Notify>,
    /// Objects that were moved to the trash before this log time are deleted without the usual delay, because an
    /// operator has already tried to delete them and failed.
    trash_due_ms: AtomicU64,
    check_now: Notify,
    ownership: watch::Sender<Ownership>,
    journal: journal::State,
    suspects: damage::Suspects,
    /// Called when this node's own copy of a blob cannot be read.
    report_damage: OnceLock<Box<dyn Fn(oci::Digest) + Send + Sync>>,
    /// A lock for each blob, so that a check and the repair job do not both replace the same damaged object.
    replacing: runtime::Turns<oci::Digest>,
    /// The number of scrub requests that have not started a scrub yet. A boolean would lose a request that arrives
    /// while a scrub is starting.
    scrub_requests: AtomicU64,
    wants_walk: AtomicBool,
    /// Limits the memory that all uploads use for buffered parts. One permit is one byte.
    memory: Semaphore,
}

impl Bucket {
    /// Creates a `Bucket`, without sending any request.
    pub fn new(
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
            report_damage: OnceLock::new(),
            replacing: runtime::Turns::default(),
            scrub_requests: AtomicU64::new(0),
            wants_walk: AtomicBool::new(false),
            memory: Semaphore::new(upload::memory_bytes()),
        })
    }

    /// Starts the background jobs that set the bucket up, move blobs to it and delete its garbage. They run until
    /// `work` shuts down, and list the whole bucket every `walk_interval`.
    pub fn start(self: &Arc<Self>, walk_interval: Duration, work: &Shutdown) {
        work.background("lease the bucket", self.clone().keep_lease(work.clone()));
        work.background("save the metadata", self.clone().ship(work.clone()));
        work.background("compact the metadata", self.clone().compact(work.clone()));
        work.background("scrub the bucket", self.clone().scrub(work.clone()));
        work.background("repair objects", self.clone().repair(work.clone()));
        work.background("recheck objects", self.clone().recheck(work.clone()));
        work.background("check the bucket", self.clone().watch(work.clone()));
        work.background("repeat failed requests", self.clone().retry(work.clone()));
        work.background(
            "check that all nodes use the same bucket",
            self.clone().judge_proofs(work.clone()),
        );
        work.background(
            "reserve space in the bucket",
            self.clone().keep_reserve(work.clone()),
        );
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
