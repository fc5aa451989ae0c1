//! The journal: a checkpoint of the state and the log after it, from which the bucket alone restores the registry.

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

pub use load::{Load, Loader};

/// This node's copy of the state and the log.
#[async_trait]
pub trait Replica: Send + Sync + 'static {
    /// A bounded batch of the applied entries after `index`; `None` if they are purged.
    async fn entries_after(&self, index: LogIndex) -> io::Result<Option<Vec<Bytes>>>;
    /// The whole state as a snapshot stream, and its index.
    async fn export_state(&self) -> io::Result<(LogIndex, BoxStream<'static, io::Result<Bytes>>)>;
}

#[derive(Default)]
pub(crate) struct State {
    /// Where this process continues the journal. Whoever holds the lock writes for all who wait.
    cursor: Mutex<Option<u64>>,
    /// The last index that this process knows to be in the bucket.
    shipped: AtomicU64,
    /// How often a part of it was found lost, and how many of those times a later checkpoint has made up for.
    breaks: AtomicU64,
    repaired_breaks: AtomicU64,
    /// The log has a change that must be saved, although it made no event.
    pub(crate) is_urgent: AtomicBool,
    /// Its log does not lead from the checkpoint before to the newest, so it needs another.
    lacks_fallback: AtomicBool,
    checkpointing: Mutex<()>,
    verified: Mutex<verify::Progress>,
}

impl State {
    /// The journal then continues with a checkpoint.
    pub(crate) fn note_break(&self) {
        self.breaks.fetch_add(1, Ordering::Relaxed);
    }

    fn is_broken(&self) -> bool {
        self.breaks.load(Ordering::Relaxed) > self.repaired_breaks.load(Ordering::Relaxed)
    }
}
