//! Snapshots of the state: what they are, and how they travel.
//!
//! The state store is durable, so it is its own latest snapshot. "Building" one only reads what it has
//! applied; the copy is made (a RocksDB checkpoint) when it is sent, and then streamed in bounded memory.
//! The log may be purged up to a snapshot because [`crate::log_store`] flushes the state first.

pub(crate) mod incoming;
pub(crate) mod outgoing;

use std::io::{self, BufReader, Read, Write};
use std::path::Path;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use oci::{Algorithm, Digest, Hasher};
use openraft::RaftSnapshotBuilder;
use openraft::alias::SnapshotOf;
use storage::error::StorageError;
use storage::failpoints::storage_hit;
use storage::state::{Applied, StateCheckpoint, StateStore};
use tokio::sync::mpsc;

use crate::log_store::blocking;
use crate::network::convert;
use crate::types::{SnapshotMeta, TypeConfig};

use incoming::ReceivedFile;
use outgoing::Outgoing;

/// Bytes of one chunk on the wire.
pub(crate) const CHUNK_BYTES: usize = 1 << 20;
/// Chunks between the thread that reads the checkpoint and the network.
pub(crate) const CHUNKS_AHEAD: usize = 4;

/// What openraft passes around as a snapshot. Never the bytes.
pub(crate) enum SnapshotData {
    /// The state of this node. What is sent is a copy at least as new as its metadata: see [`outgoing`].
    Live(Arc<dyn StateStore>),
    /// A state received from the leader.
    Received(ReceivedFile),
}

impl SnapshotData {
    /// Replaces `state`. Blocking.
    pub(crate) fn install(
        self,
        state: &dyn StateStore,
        directory: &Path,
    ) -> Result<Applied, StorageError> {
        let file = match self {
            SnapshotData::Received(file) => file,
            SnapshotData::Live(live) => ReceivedFile::exported(&*live.checkpoint()?, directory)?,
        };
        let mut source = BufReader::with_capacity(CHUNK_BYTES, file.open()?);
        state.install(&mut source as &mut dyn Read)
    }
}

/// What a state with `applied` is a snapshot of.
pub(crate) fn meta_of(applied: &Applied) -> io::Result<SnapshotMeta> {
    Ok(SnapshotMeta {
        last_log_id: convert::decode_log_id(&applied.log_id)?,
        last_membership: convert::decode_membership(applied.membership.clone())?,
    })
}

pub(crate) type Snapshot = SnapshotOf<TypeConfig, SnapshotData>;

/// See the module: building is reading what was applied.
pub(crate) struct SnapshotBuilder {
    state: Arc<dyn StateStore>,
    outgoing: Arc<Outgoing>,
}

impl SnapshotBuilder {
    pub(crate) fn new(state: Arc<dyn StateStore>, outgoing: Arc<Outgoing>) -> SnapshotBuilder {
        SnapshotBuilder { state, outgoing }
    }
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let outgoing = self.outgoing.clone();
        let applied = blocking(move || outgoing.give_up()).await?;
        Ok(Snapshot {
            meta: meta_of(&applied)?,
            snapshot: SnapshotData::Live(self.state.clone()),
        })
    }
}

/// What an export gives, in this order.
pub(crate) enum Exported {
    /// The digest of the bytes that are left out.
    Skipped(Digest),
    /// The next of the others.
    Data(Bytes),
}

impl From<Bytes> for Exported {
    fn from(bytes: Bytes) -> Exported {
        Exported::Data(bytes)
    }
}

/// Streams a copy in chunks of [`CHUNK_BYTES`], without its first `skipped_bytes`. At most [`CHUNKS_AHEAD`] chunks are in
/// memory; when the receiver is dropped, the export ends.
pub(crate) fn export(
    copy: Arc<dyn StateCheckpoint>,
    skipped_bytes: u64,
) -> mpsc::Receiver<Result<Exported, StorageError>> {
    let (sender, receiver) = runtime::blocking_channel(CHUNKS_AHEAD);
    runtime::blocking(move || {
        let mut sink = Rest {
            skip_bytes: skipped_bytes,
            hasher: Some(Hasher::new(Algorithm::Sha256)),
            sink: ChunkSink::new(sender),
        };
        let exported = storage_hit("snapshot_before_send")
            .and_then(|()| copy.export(&mut sink))
            .and_then(|()| sink.check_end());
        if let Err(error) = exported {
            // When the receiver is gone, nobody is left to tell.
            let _ = runtime::blocking_send(&sink.sink.sender, Err(error));
        }
    });
    receiver
}

/// Leaves out the first bytes and says which they were.
struct Rest {
    skip_bytes: u64,
    /// Until they are over.
    hasher: Option<Hasher>,
    sink: ChunkSink<Exported>,
}

impl Rest {
    fn check_end(&self) -> Result<(), StorageError> {
        match self.hasher {
            None => Ok(()),
            Some(_) => Err(StorageError::DamagedStream {
                what: "resume offset is past the end of the snapshot",
            }),
        }
    }
}

impl Write for Rest {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // What is left out is not sent, which would show that nobody waits any more.
        if self.sink.sender.is_closed() {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        let Some(mut hasher) = self.hasher.take() else {
            return self.sink.write(bytes);
        };
        let skipped = bytes
            .len()
            .min(usize::try_from(self.skip_bytes).unwrap_or(usize::MAX));
        hasher.update(&bytes[..skipped]);
        self.skip_bytes -= skipped as u64;
        if self.skip_bytes == 0 {
            self.sink.send(Exported::Skipped(hasher.finish()))?;
        } else {
            self.hasher = Some(hasher);
        }
        match skipped {
            0 => self.sink.write(bytes),
            skipped => Ok(skipped),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        self.sink.flush()
    }
}

/// Hands what is written on in chunks, each as what the receiver wants them to be.
pub(crate) struct ChunkSink<T> {
    sender: mpsc::Sender<Result<T, StorageError>>,
    buffer: BytesMut,
}

impl<T> ChunkSink<T> {
    pub(crate) fn new(sender: mpsc::Sender<Result<T, StorageError>>) -> ChunkSink<T> {
        ChunkSink {
            sender,
            buffer: BytesMut::with_capacity(CHUNK_BYTES),
        }
    }

    fn send(&self, item: T) -> io::Result<()> {
        runtime::blocking_send(&self.sender, Ok(item)).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}

impl<T: From<Bytes>> Write for ChunkSink<T> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let taken = bytes.len().min(CHUNK_BYTES - self.buffer.len());
        self.buffer.extend_from_slice(&bytes[..taken]);
        if self.buffer.len() == CHUNK_BYTES {
            self.flush()?;
        }
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        let full = std::mem::replace(&mut self.buffer, BytesMut::with_capacity(CHUNK_BYTES));
        self.send(full.freeze().into())
    }
}
