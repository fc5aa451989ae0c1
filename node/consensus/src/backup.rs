//! The state as a backup takes it: at one log index, streamed in bounded memory while entries go on being applied.

use std::ops::ControlFlow;
use std::time::Instant;

use bytes::Bytes;
use metadata::backup::{self, Keep};
use metadata::log::{LogError, MetadataLog as _};
use metadata::view::{MetadataView, ViewError};
use oci::Digest;
use storage::error::StorageError;
use storage::failpoints::storage_hit;
use storage::snapshot_stream::SnapshotWriter;
use storage::state::{Applied, StateCheckpoint};
use tokio::sync::mpsc;

use crate::node::RaftNode;
use crate::snapshot::{CHUNKS_AHEAD, ChunkSink};

/// Blobs named in one part.
const BLOBS_AT_ONCE: usize = 1000;

/// A part of a backup's state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StatePart {
    /// The next bytes.
    Data(Bytes),
    /// The next blobs whose bytes belong to it, ascending, with their sizes.
    Blobs(Vec<(Digest, u64)>),
}

impl From<Bytes> for StatePart {
    fn from(bytes: Bytes) -> StatePart {
        StatePart::Data(bytes)
    }
}

impl RaftNode {
    /// A copy of the state in which everything is that was acknowledged anywhere before this was called. It is on disk
    /// until it is dropped.
    ///
    /// # Errors
    /// No quorum answers before `deadline`, or the disk failed.
    pub async fn checkpoint(
        &self,
        deadline: Instant,
    ) -> Result<Box<dyn StateCheckpoint>, LogError> {
        self.barrier(deadline).await?;
        let state = self.state.clone();
        crate::log_store::blocking(move || state.checkpoint())
            .await
            .map_err(|error| LogError::Fatal(error.to_string()))
    }
}

/// Streams what a backup keeps of a copy of the state. When the receiver is dropped, the export ends.
pub fn export_backup(
    checkpoint: Box<dyn StateCheckpoint>,
) -> mpsc::Receiver<Result<StatePart, StorageError>> {
    export_keeping(checkpoint, Keep::Nothing)
}

pub(crate) fn export_keeping(
    checkpoint: Box<dyn StateCheckpoint>,
    keep: Keep,
) -> mpsc::Receiver<Result<StatePart, StorageError>> {
    let (sender, receiver) = runtime::blocking_channel(CHUNKS_AHEAD);
    runtime::blocking(move || {
        let mut outcome = Ok(());
        let index = checkpoint.applied().index;
        let read = checkpoint.read(&mut |view| {
            // What Raft knows of it, log id and membership, is of no use to another cluster.
            let applied = Applied {
                index,
                ..Applied::default()
            };
            outcome = Export::new(&sender).run(view, keep, &applied);
            Ok(())
        });
        let written = read.map_err(unreadable).and(outcome);
        if let Err(error) = written {
            let _ = runtime::blocking_send(&sender, Err(error));
        }
    });
    receiver
}

/// One pass over a copy of the state.
struct Export<'a> {
    sender: &'a mpsc::Sender<Result<StatePart, StorageError>>,
    blobs: Vec<(Digest, u64)>,
}

impl<'a> Export<'a> {
    fn new(sender: &'a mpsc::Sender<Result<StatePart, StorageError>>) -> Export<'a> {
        Export {
            sender,
            blobs: Vec::new(),
        }
    }

    fn run(
        mut self,
        view: &dyn MetadataView,
        keep: Keep,
        applied: &Applied,
    ) -> Result<(), StorageError> {
        let mut sink = ChunkSink::new(self.sender.clone());
        let mut writer = SnapshotWriter::new(&mut sink, applied)?;
        let mut outcome = Ok(());
        let visited = backup::visit_keeping(view, keep, &mut |key, value| {
            outcome = writer
                .record(key, value)
                .and_then(|()| self.list(key, value));
            match outcome {
                Ok(()) => ControlFlow::Continue(()),
                Err(_) => ControlFlow::Break(()),
            }
        });
        visited.map_err(unreadable)?;
        outcome?;
        writer.finish()?;
        self.send()
    }

    /// Notes the blob, when this is one.
    fn list(&mut self, key: &[u8], value: &[u8]) -> Result<(), StorageError> {
        self.blobs
            .extend(backup::blob_of(key, value).map_err(unreadable)?);
        match self.blobs.len() < BLOBS_AT_ONCE {
            true => Ok(()),
            false => self.send(),
        }
    }

    fn send(&mut self) -> Result<(), StorageError> {
        storage_hit("export_mid")?;
        let blobs = std::mem::take(&mut self.blobs);
        runtime::blocking_send(self.sender, Ok(StatePart::Blobs(blobs)))
            .map_err(|_| StorageError::Closed)
    }
}

fn unreadable(error: ViewError) -> StorageError {
    StorageError::database("read a checkpoint of the state")(error)
}
