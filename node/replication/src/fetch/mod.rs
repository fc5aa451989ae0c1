//! Reading a blob that this node does not have from one that does.
//!
//! There is one transfer per digest, however many readers wait: its bytes go into a staged blob, and readers follow
//! it while it grows. When a source fails, the next one continues at the same offset. The last bytes are held back
//! until the digest of the whole is verified, so nobody ever receives a complete wrong blob.
//!
//! **What becomes of the bytes.** A copy that is missing (this node is named as a holder, or fewer than R nodes are)
//! is committed under a repair ticket and counted by the log; such a transfer goes on when its readers leave.
//! The [cache](crate::cache) keeps those of the others that it wants, and such a transfer goes on, too. Any other copy is not kept: it is discarded some
//! seconds after its last reader left, and a transfer that nobody reads any more is stopped. A witness writes no blobs: each of
//! its readers has a stream of its own.

mod direct;
mod neighbours;
mod on_demand;
mod pace;
mod partial;
mod progress;
mod reader;
mod suspects;
#[cfg(test)]
mod tests;
mod transfer;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures::TryStreamExt as _;
use metadata::ids::NodeId;
use metadata::profile::BlobDuty;
use oci::Digest;
use parking_lot::Mutex;
use storage::blob::StagedReader;
use tokio::sync::{Semaphore, watch};

use self::direct::Wanted;
pub use self::reader::FetchReader;
use self::suspects::Suspects;
use self::transfer::{Purpose, Transfer};
use crate::error::{PeerError, ReplicationError};
use crate::peers::{BlobPart, ByteStream};
use crate::transport::STREAM_WINDOW_BYTES;
use crate::{Replication, cache, state};

/// Staged names of fetches start with this, then the boot, so that leftovers of an earlier boot are recognised.
const STAGED_PREFIX: &str = "fetch-";
/// For the windows of all ranges that are read ahead of their transfers.
const AHEAD_MEMORY_BYTES: usize = 32 << 20;

/// The transfers of this node.
pub(crate) struct Fetches {
    boot: u64,
    running: Mutex<HashMap<Digest, Arc<watch::Sender<State>>>>,
    turns: Arc<Semaphore>,
    suspects: Suspects,
    partials: partial::Partials,
    /// Transfers begun.
    pub(crate) started: AtomicU64,
    ahead_memory: Arc<Semaphore>,
    /// The bytes left for the windows of pulls that are relayed from another node without being stored.
    relay_memory: Arc<Semaphore>,
    near_bytes: Arc<AtomicU64>,
    far_bytes: Arc<AtomicU64>,
}

/// Blob bytes that this node has fetched since its start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FetchedBytes {
    /// From nodes of its region.
    pub near: u64,
    /// From other nodes, and from the bucket.
    pub far: u64,
}

/// Where a transfer stands. Readers hold receivers; the transfer counts them to know whether anybody reads.
#[derive(Clone, Default)]
struct State {
    /// The bytes, once there is a place for them.
    staged: Option<StagedReader>,
    /// A source has answered.
    connected: bool,
    /// Bytes that readers may have.
    released_bytes: u64,
    /// Known at the end: whether the bytes became a counted copy of this node, or are in its cache.
    is_kept: Option<bool>,
    failure: Option<Failure>,
    /// Why this node's disk did not take the bytes.
    local_error: Option<String>,
    /// Each reader for which a client waits holds a clone.
    clients: Arc<()>,
    /// Each reader that serves a large range holds a clone.
    large_ranges: Arc<()>,
    /// Whether there ever was such a reader.
    was_read: Arc<AtomicBool>,
}

/// Why a transfer ended without the blob.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Failure {
    /// No holder could deliver it, or what they delivered has another digest.
    NoSource,
    /// This disk is full, read-only or failing, takes no blobs or no more at once, or is outside the regions of this one: readers
    /// do without it.
    NoSpace,
    /// This node failed in another way; the log says how.
    Local,
    ShuttingDown,
    /// Nobody read it any more.
    Unread,
}

impl Failure {
    fn into_error(self, digest: Digest) -> ReplicationError {
        match self {
            Failure::NoSource => ReplicationError::NoSource(digest),
            Failure::NoSpace => ReplicationError::Local(storage::error::BlobError::NoSpace),
            Failure::Local | Failure::Unread => ReplicationError::Interrupted(digest),
            Failure::ShuttingDown => ReplicationError::ShuttingDown,
        }
    }
}

impl Fetches {
    pub(crate) fn new(fetches_max: usize) -> Fetches {
        let limit = runtime::MemoryLimit::current();
        let ahead_bytes = limit.scale(AHEAD_MEMORY_BYTES);
        Fetches {
            boot: rand::random(),
            running: Mutex::default(),
            turns: Arc::new(Semaphore::new(fetches_max)),
            suspects: Suspects::default(),
            partials: partial::Partials::default(),
            started: AtomicU64::new(0),
            ahead_memory: Arc::new(Semaphore::new(
                ahead_bytes.max(STREAM_WINDOW_BYTES as usize),
            )),
            relay_memory: Arc::new(Semaphore::new(limit.pool_bytes())),
            near_bytes: Arc::default(),
            far_bytes: Arc::default(),
        }
    }

    fn staged_name(&self) -> String {
        format!(
            "{STAGED_PREFIX}{:016x}-{:016x}",
            self.boot,
            rand::random::<u64>()
        )
    }

    /// Whether a staged name was left behind by a fetch of an earlier boot.
    pub(crate) fn is_leftover(&self, name: &str) -> bool {
        name.strip_prefix(STAGED_PREFIX)
            .is_some_and(|rest| !rest.starts_with(&format!("{:016x}-", self.boot)))
    }

    fn with_running<T>(
        &self,
        body: impl FnOnce(&mut HashMap<Digest, Arc<watch::Sender<State>>>) -> T,
    ) -> T {
        body(&mut self.running.lock())
    }

    /// New readers start a new transfer from now on. Another transfer that was started meanwhile stays.
    fn forget(&self, digest: &Digest, state: &Arc<watch::Sender<State>>) {
        self.with_running(|running| {
            if running
                .get(digest)
                .is_some_and(|current| Arc::ptr_eq(current, state))
            {
                running.remove(digest);
            }
        });
    }

    /// The same, but only while nobody reads; whether that was so. New readers are found under the same lock, so
    /// none can slip in between.
    fn forget_unread(&self, digest: &Digest, state: &Arc<watch::Sender<State>>) -> bool {
        self.with_running(|running| {
            let unread = state.receiver_count() == 0;
            if unread
                && running
                    .get(digest)
                    .is_some_and(|current| Arc::ptr_eq(current, state))
            {
                running.remove(digest);
            }
            unread
        })
    }
}

impl Replication {
    /// Opens a blob that is not on this node, following a transfer that may be running already. Returns once a
    /// holder has answered. `holders` are those of the replicated state; the nearest is asked first.
    ///
    /// # Errors
    /// [`ReplicationError::NoSource`] when no holder can deliver it. A disk that takes no bytes is no error: readers then have a
    /// stream each, and nothing is staged.
    pub async fn open_remote(
        self: &Arc<Self>,
        digest: &Digest,
        size_bytes: u64,
        holders: Vec<NodeId>,
    ) -> Result<FetchReader, ReplicationError> {
        let reader = match cache::duty(self.log.as_ref())? {
            BlobDuty::Hold | BlobDuty::Cache if self.blobs.stalled_directory().is_none() => {
                self.follow(*digest, size_bytes, holders, Purpose::Read)
            }
            _ => self.pass_on(*digest, size_bytes, holders),
        };
        reader.connected().await?;
        Ok(reader)
    }

    /// Like [`Replication::open_remote`], but the bytes never touch this node's disk.
    ///
    /// # Errors
    /// Returns [`ReplicationError::NoSource`] if no other holder can deliver the blob.
    pub async fn open_direct(
        self: &Arc<Self>,
        digest: &Digest,
        size_bytes: u64,
        holders: Vec<NodeId>,
    ) -> Result<FetchReader, ReplicationError> {
        let reader = self.pass_on(*digest, size_bytes, holders);
        reader.connected().await?;
        Ok(reader)
    }

    /// Makes the copy of this node that is missing, or that its cache shall have, from whichever holder can deliver it, and
    /// returns once it is counted or kept. Nobody reads it meanwhile, so it keeps to the pace of the options; a transfer that runs already is only waited for.
    ///
    /// # Errors
    /// As [`Replication::open_remote`]; [`ReplicationError::Interrupted`] when the bytes came, but the copy was not
    /// counted: it is not missing any more, or the log did not answer.
    pub async fn copy_here(
        self: &Arc<Self>,
        digest: &Digest,
        size_bytes: u64,
        holders: Vec<NodeId>,
    ) -> Result<(), ReplicationError> {
        let reader = self.follow(*digest, size_bytes, holders, Purpose::Repair);
        reader.kept().await
    }

    /// [`Replication::copy_here`] for the cache, where the blob gets `rank` unless a client has read it meanwhile.
    ///
    /// # Errors
    /// As [`Replication::copy_here`].
    pub async fn cache_here(
        self: &Arc<Self>,
        digest: &Digest,
        size_bytes: u64,
        holders: Vec<NodeId>,
        rank: cache::Rank,
    ) -> Result<(), ReplicationError> {
        let reader = self.follow(*digest, size_bytes, holders, Purpose::Repair);
        let was_read = reader.was_read();
        reader.kept().await?;
        if !was_read.load(Ordering::Relaxed) {
            self.cache.set_rank(digest, rank);
        }
        Ok(())
    }

    /// [`Replication::copy_here`] for a blob that has all its copies, so that another holder can drop its own.
    ///
    /// # Errors
    /// As [`Replication::copy_here`].
    pub async fn move_here(
        self: &Arc<Self>,
        digest: &Digest,
        size_bytes: u64,
        holders: Vec<NodeId>,
    ) -> Result<(), ReplicationError> {
        let reader = self.follow(*digest, size_bytes, holders, Purpose::Rebalance);
        reader.kept().await
    }

    /// A reader with a stream of its own, and nothing on the disk.
    fn pass_on(
        self: &Arc<Self>,
        digest: Digest,
        size_bytes: u64,
        holders: Vec<NodeId>,
    ) -> FetchReader {
        let (_, state) = watch::channel(State {
            failure: Some(Failure::NoSpace),
            ..State::default()
        });
        let wanted = Wanted {
            replication: self.clone(),
            digest,
            size_bytes,
            holders,
        };
        FetchReader::new(wanted, state)
    }

    /// A reader of the transfer of a blob, which is started when there is none.
    fn follow(
        self: &Arc<Self>,
        digest: Digest,
        size_bytes: u64,
        holders: Vec<NodeId>,
        purpose: Purpose,
    ) -> FetchReader {
        let mut started = None;
        let state = self
            .fetches
            .with_running(|running| match running.get(&digest) {
                // Bytes that only linger for readers will never become a copy.
                Some(state)
                    if purpose == Purpose::Read || state.borrow().is_kept != Some(false) =>
                {
                    state.subscribe()
                }
                _ => {
                    let (sender, receiver) = watch::channel(State::default());
                    running.insert(digest, started.insert(Arc::new(sender)).clone());
                    receiver
                }
            });
        if let Some(state) = started {
            let replication = self.clone();
            let holders = holders.clone();
            let transfer = Transfer::new(replication, digest, size_bytes, holders, state, purpose);
            self.fetches.started.fetch_add(1, Ordering::Relaxed);
            // All readers share the transfer, whichever request began it.
            let transfer = runtime::DryRun::exempt(transfer.run());
            self.shutdown.spawn("blob fetch", transfer);
        }
        let wanted = Wanted {
            replication: self.clone(),
            digest,
            size_bytes,
            holders,
        };
        let reader = FetchReader::new(wanted, state);
        if purpose == Purpose::Read {
            reader.for_client()
        } else {
            reader
        }
    }

    /// Begins to read a blob from one node. A node whose blob has another size is suspect.
    async fn fetch_from(
        &self,
        node: NodeId,
        part: BlobPart,
        size_bytes: u64,
    ) -> Result<ByteStream, PeerError> {
        let digest = &part.digest;
        let fetched = async {
            if node == NodeId::BUCKET {
                self.fetch(node, digest, size_bytes, part.range.start, part.flow)
                    .await
            } else {
                self.peers.fetch_part(node, part.clone()).await
            }
        };
        // A new connection takes three round trips before the call's own.
        let handshakes = Duration::from_micros(self.peers.round_trip_us(node).unwrap_or(0)) * 4;
        let period = self.options.fetch_answer_timeout + handshakes;
        let fetched = self.while_link_moves(node, period, fetched).await??;
        if fetched.size_bytes == size_bytes {
            let counter = Arc::clone(if self.is_in_region(node) {
                &self.fetches.near_bytes
            } else {
                &self.fetches.far_bytes
            });
            let count = move |piece: &bytes::Bytes| {
                _ = counter.fetch_add(piece.len() as u64, Ordering::Relaxed)
            };
            return Ok(Box::pin(fetched.bytes.inspect_ok(count)));
        }
        self.suspect(node, *digest);
        let reason = format!(
            "the source's copy of the blob has {} bytes, but {size_bytes} were expected",
            fetched.size_bytes
        );
        Err(PeerError::Refused { node, reason })
    }

    fn suspect(&self, node: NodeId, digest: Digest) {
        self.fetches.suspects.add(node, digest);
        if let (NodeId::BUCKET, Some(objects)) = (node, self.objects()) {
            objects.suspect(digest);
        }
    }

    /// By where they came from.
    pub fn fetched_bytes(&self) -> FetchedBytes {
        FetchedBytes {
            near: self.fetches.near_bytes.load(Ordering::Relaxed),
            far: self.fetches.far_bytes.load(Ordering::Relaxed),
        }
    }

    /// How far the transfer of a blob is, if there is one.
    pub fn received_bytes(&self, digest: &Digest) -> Option<u64> {
        self.fetches
            .with_running(|running| Some(running.get(digest)?.borrow().released_bytes))
    }

    /// The holder has a new copy.
    pub fn clear_suspicion(&self, node: NodeId, digest: &Digest) {
        self.fetches.suspects.remove(node, digest);
    }

    /// Sorts the holders by round-trip time, with those in this region first. Holders that are unreachable, have a hung
    /// disk or have a suspect copy come last. The list includes nodes that have become holders since `holders` was read.
    fn nearest_first(&self, digest: &Digest, holders: &[NodeId]) -> Vec<NodeId> {
        let mut nodes = holders.to_vec();
        nodes.extend(state::holders(self.log.as_ref(), digest).unwrap_or_default());
        nodes.sort_unstable();
        nodes.dedup();
        nodes.retain(|&node| node != self.log.node_id());
        nodes.sort_by_cached_key(|&node| {
            let suspect = self.fetches.suspects.contains(node, digest);
            // The bucket comes after the nodes that respond, and before those that do not.
            let round_trip_us = if node == NodeId::BUCKET {
                Some(u64::MAX - 1)
            } else {
                self.peers
                    .round_trip_us(node)
                    .filter(|_| !self.is_stalled(node))
            };
            let is_near = round_trip_us.is_some() && self.is_in_region(node);
            (suspect, !is_near, round_trip_us.unwrap_or(u64::MAX))
        });
        nodes
    }
}
