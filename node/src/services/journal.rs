//! Supplies Raft log entries and snapshots to the journal, which is the copy of the metadata in the bucket.

pub(crate) mod restore;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bucket::Replica;
use bytes::Bytes;
use consensus::RaftNode;
use futures::stream::BoxStream;
use metadata::ids::LogIndex;

const BARRIER_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) struct RaftReplica(pub(crate) Arc<RaftNode>);

#[async_trait::async_trait]
impl Replica for RaftReplica {
    async fn entries_after(&self, index: LogIndex) -> io::Result<Option<Vec<Bytes>>> {
        self.0.entries_after(index).await
    }

    async fn export_state(&self) -> io::Result<(LogIndex, BoxStream<'static, io::Result<Bytes>>)> {
        self.0.export_state(runtime::now() + BARRIER_TIMEOUT).await
    }
}
