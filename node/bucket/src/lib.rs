//! Blobs in object storage.
//!
//! The bucket is one more holder, [`NodeId::BUCKET`](metadata::ids::NodeId::BUCKET), and its copy is all that a blob needs. An
//! object's key has the ticket under which it was written, and the state records that ticket. Only an open ticket can be
//! recorded, so an object whose ticket is closed and not recorded is garbage for good: however late its delete arrives,
//! a blob that was pushed again has another key.
//!
//! This crate must not know HTTP servers, gRPC or Raft.

mod holder;
mod migrate;
mod open;
mod setup;
mod sweep;
mod upload;

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use metadata::command::Command;
use metadata::ids::TicketId;
use metadata::log::{self, LogError, MetadataLog};
use metadata::resource::Invalid;
use metadata::response::{Rejection, Response};
use metadata::view::{MetadataView, ViewError};
use object_store::path::Path;
use oci::Digest;
use runtime::Shutdown;
use storage::blob::BlobStore;
use tokio::sync::{Notify, Semaphore};

pub use open::{BucketOptions, Store};
pub use setup::{in_use, status};

const PROPOSE_TIMEOUT: Duration = Duration::from_secs(10);
const BLOBS: &str = "argosy/blobs";

/// Why the bucket did not help.
#[derive(Debug, thiserror::Error)]
pub enum BucketError {
    /// The object store failed.
    #[error("{:.600}", .0.to_string().replace(char::is_control, " "))]
    Store(#[from] object_store::Error),
    /// The object store is silent.
    #[error("the bucket does not respond")]
    Timeout,
    /// Its settings are wrong.
    #[error(transparent)]
    Invalid(#[from] Invalid),
    /// Another cluster keeps its blobs there, and each would delete the other's.
    #[error(
        "the bucket holds the blobs of another cluster ({0}), whose tags are in its data directory; start with that \
         directory, or use another prefix"
    )]
    Foreign(String),
    /// The cluster keeps its blobs in another bucket.
    #[error(
        "this cluster's blobs are in {0}, and the configured bucket is neither that nor a copy of it"
    )]
    Other(String),
    /// The blob could not be read, or is corrupt.
    #[error("failed to read the blob: {0}")]
    Source(String),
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

type Result<T> = std::result::Result<T, BucketError>;

/// One node's access to the bucket.
pub struct Bucket {
    store: Store,
    log: Arc<dyn MetadataLog>,
    blobs: Arc<dyn BlobStore>,
    /// When the store was last seen to be this cluster's.
    verified: Mutex<Option<Instant>>,
    /// A write has failed, and the check has not written since.
    is_suspect: AtomicBool,
    check_now: Notify,
    /// For the parts of all uploads, in bytes.
    memory: Semaphore,
}

impl Bucket {
    /// Sends nothing yet.
    pub fn new(store: Store, log: Arc<dyn MetadataLog>, blobs: Arc<dyn BlobStore>) -> Arc<Bucket> {
        Arc::new(Bucket {
            store,
            log,
            blobs,
            verified: Mutex::default(),
            is_suspect: AtomicBool::new(false),
            check_now: Notify::new(),
            memory: Semaphore::new(upload::MEMORY_BYTES),
        })
    }

    /// Takes the bucket into use, moves blobs there and deletes its garbage, until `work` closes. The whole bucket is
    /// listed every `walk_interval`.
    pub fn start(self: &Arc<Self>, walk_interval: Duration, work: &Shutdown) {
        work.background("check the bucket", self.clone().watch(work.clone()));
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

    async fn propose(&self, command: Command) -> Result<Response> {
        match self
            .log
            .propose(command, "", Instant::now() + PROPOSE_TIMEOUT)
            .await?
            .response
        {
            Response::Rejected(rejection) => Err(BucketError::Rejected(rejection)),
            response => Ok(response),
        }
    }

    fn directory(&self, digest: &Digest) -> Path {
        self.store
            .path(&format!("{BLOBS}/{}/{}", digest.algorithm(), digest.hex()))
    }

    fn key(&self, digest: &Digest, ticket: TicketId) -> Path {
        self.directory(digest).join(ticket.as_u64().to_string())
    }
}

/// The inverse of [`Bucket::key`].
fn parse_key(key: &Path) -> Option<(Digest, TicketId)> {
    let mut parts = key.as_ref().rsplit('/');
    let (ticket, hex, algorithm) = (parts.next()?, parts.next()?, parts.next()?);
    Some((
        Digest::parse(&format!("{algorithm}:{hex}")).ok()?,
        TicketId::from_u64(ticket.parse().ok()?),
    ))
}
