//! Supplies Raft log entries and snapshots to the journal, which is the copy of the metadata in the bucket.

pub(crate) mod restore;
mod scratch;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bucket::{Replica, ScratchState};
use bytes::Bytes;
use consensus::RaftNode;
use futures::stream::BoxStream;
use metadata::ids::LogIndex;

const BARRIER_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) struct RaftReplica {
    pub(crate) raft: Arc<RaftNode>,
    pub(crate) scratch_directory: PathBuf,
}

#[async_trait::async_trait]
impl Replica for RaftReplica {
    async fn entries_after(&self, index: LogIndex) -> io::Result<Option<Vec<Bytes>>> {
        self.raft.entries_after(index).await
    }

    async fn export_state(&self) -> io::Result<(LogIndex, BoxStream<'static, io::Result<Bytes>>)> {
        self.raft
            .export_state(runtime::now() + BARRIER_TIMEOUT)
            .await
    }

    fn scratch_state(&self) -> Option<Box<dyn ScratchState>> {
        let (raft, directory) = (self.raft.clone(), self.scratch_directory.clone());
        Some(Box::new(scratch::Scratch::new(raft, directory)))
    }
}
