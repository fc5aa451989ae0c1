//! Loads the journal into a temporary database, to restore from it or to inspect it.

use std::io::{self, BufReader};
use std::path::PathBuf;
use std::sync::Arc;

use bucket::{BucketError, Loader, ScratchState};
use bytes::Bytes;
use consensus::RaftNode;
use futures::stream::BoxStream;
use metadata::ids::LogIndex;
use metadata::view::{MetadataView, ViewError};
use proto::log::Segment;
use storage::error::StorageError;
use storage::rocks::{RocksState, StorageOptions};
use storage::state::StateStore as _;
use tokio_util::io::StreamReader;

/// A temporary database into which the metadata is restored. It is separate from the node's own state, so that a crash
/// leaves the node empty.
pub(super) struct Scratch {
    raft: Arc<RaftNode>,
    directory: PathBuf,
    pub(super) state: Option<Arc<RocksState>>,
}

impl Scratch {
    pub(super) fn new(raft: Arc<RaftNode>, directory: PathBuf) -> Scratch {
        Scratch {
            raft,
            directory,
            state: None,
        }
    }
}

#[async_trait::async_trait]
impl Loader for Scratch {
    async fn install(&mut self, state: BoxStream<'static, io::Result<Bytes>>) -> io::Result<()> {
        let (file, database) = (
            self.directory.join("checkpoint"),
            self.directory.join("state"),
        );
        drop(tokio::fs::remove_dir_all(&self.directory).await);
        tokio::fs::create_dir_all(&database).await?;
        tokio::io::copy_buf(
            &mut StreamReader::new(state),
            &mut tokio::fs::File::create(&file).await?,
        )
        .await?;
        let install = move || {
            let state = RocksState::open(&database, &StorageOptions::default())
                .map_err(io::Error::other)?;
            state
                .install(&mut BufReader::new(std::fs::File::open(&file)?))
                .map_err(|error| match error {
                    StorageError::DamagedStream { .. } => {
                        io::Error::new(io::ErrorKind::InvalidData, error)
                    }
                    error => io::Error::other(error),
                })?;
            std::fs::remove_file(file).map(|()| Arc::new(state))
        };
        self.state = Some(runtime::blocking(install).await??);
        Ok(())
    }

    async fn replay(&mut self, segment: Segment) -> io::Result<()> {
        let (raft, state) = (
            self.raft.clone(),
            self.state.clone().ok_or(io::ErrorKind::NotFound)?,
        );
        runtime::blocking(move || {
            raft.replay(&*state, LogIndex(segment.first_index), segment.entries)
        })
        .await?
    }
}

#[async_trait::async_trait]
impl ScratchState for Scratch {
    fn read(
        &self,
        reader: &mut dyn FnMut(&dyn MetadataView) -> Result<(), ViewError>,
    ) -> Result<(), BucketError> {
        let state = self.state.as_ref().ok_or(BucketError::NoJournal)?;
        Ok(state.read(reader)?)
    }

    async fn discard(self: Box<Self>) {
        let Scratch {
            directory, state, ..
        } = *self;
        let remove = move || {
            drop(state);
            std::fs::remove_dir_all(directory)
        };
        // Ignore errors, because the next load of the journal removes any leftover files.
        drop(runtime::blocking(remove).await);
    }
}
