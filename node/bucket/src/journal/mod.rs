//! The journal is the copy of the metadata in the bucket: a checkpoint of the state and the log entries after it. It
//! allows the registry to be restored from the bucket alone.

mod compact;
mod layout;
mod load;
mod ship;
mod verify;

use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::BoxStream;
use metadata::ids::LogIndex;
use tokio::sync::Mutex;

pub(crate) use layout::Listed;
pub use load::{Load, Loader, ScratchState};

/// Gives the journal access to this node's copy of the replicated state and the Raft log.
#[async_trait]
pub trait Replica: Send + Sync + 'static {
    /// Returns the applied entries after `index`, up to a size limit. Returns `None` if those entries have been purged.
    async fn entries_after(&self, index: LogIndex) -> io::Result<Option<Vec<Bytes>>>;
    /// Returns the log index of the current state, and the whole state as a snapshot stream.
    async fn export_state(&self) -> io::Result<(LogIndex, BoxStream<'static, io::Result<Bytes>>)>;
    /// Returns an empty temporary state into which the journal can be loaded for inspection, or `None` if this replica
    /// cannot provide one. The caller uses only one such state at a time.
    fn scratch_state(&self) -> Option<Box<dyn ScratchState>> {
        None
    }
}

#[derive(Default)]
pub(crate) struct State {
    /// The log index after which this process appends to the journal. The task that holds this lock writes not only its
    /// own entries, but also the entries of the tasks that are waiting for the lock.
    cursor: Mutex<Option<u64>>,
    /// The last index that this process knows to be in the bucket.
    shipped: AtomicU64,
    /// The number of times that part of the journal was found to be lost. `repaired_breaks` counts how many of these
    /// losses a later checkpoint has repaired.
    breaks: AtomicU64,
    repaired_breaks: AtomicU64,
    /// True if the log has a change that must be saved to the bucket soon, even though the change produced no event.
    pub(crate) is_urgent: AtomicBool,
    /// True if a restore could not fall back to the previous checkpoint in case the newest checkpoint is damaged.
    /// Another checkpoint must then be written.
    lacks_fallback: AtomicBool,
    checkpointing: Mutex<()>,
    verified: Mutex<verify::Progress>,
}

impl State {
    /// Records that part of the journal is lost, so that the next flush writes a new checkpoint.
    pub(crate) fn note_break(&self) {
        self.breaks.fetch_add(1, Ordering::Relaxed);
    }

    fn is_broken(&self) -> bool {
        self.breaks.load(Ordering::Relaxed) > self.repaired_breaks.load(Ordering::Relaxed)
    }
}
