//! The state and the applied log, for a copy outside the cluster.

use std::io;
use std::sync::{Arc, Weak};
use std::time::Instant;

use bytes::Bytes;
use futures::stream::{BoxStream, StreamExt as _, TryStreamExt as _};
use metadata::command::Command;
use metadata::ids::LogIndex;
use metadata::log::{Archive, LogError};
use metadata::response::{Outcome, Response};
use openraft::EntryPayload;
use tokio::time::timeout_at;
use tokio_stream::wrappers::ReceiverStream;

use crate::node::RaftNode;
use crate::snapshot::{self, Exported};

/// What a client counts on once it is acknowledged. Administration must go on while the archive is down.
fn changes_images(command: &Command) -> bool {
    matches!(
        command,
        Command::PutManifest(_)
            | Command::Publish(_)
            | Command::DeleteManifest(_)
            | Command::DeleteTag(_)
            | Command::RestoreManifest(_)
            | Command::RestoreTag(_)
    )
}

impl RaftNode {
    /// While this node is the only voter, it acknowledges a change of images only once `archive` has it.
    pub fn archive_to(&self, archive: Weak<dyn Archive>) {
        self.archive.get_or_init(|| archive);
    }

    pub(crate) async fn propose_archived(
        &self,
        command: Command,
        subject: &str,
        deadline: Instant,
    ) -> Result<Outcome, LogError> {
        let is_sole_voter = || {
            self.status()
                .members
                .iter()
                .all(|member| member.is_voter == (member.node == self.options.node))
        };
        let archive = self
            .archive
            .get()
            .filter(|_| changes_images(&command) && is_sole_voter())
            .and_then(Weak::upgrade);
        if let Some(archive) = &archive {
            timeout_at(deadline.into(), archive.check())
                .await
                .unwrap_or(Err(LogError::NotArchived))?;
        }
        let outcome = self.propose_command(command, subject, deadline).await?;
        if let Some(archive) =
            archive.filter(|_| !matches!(outcome.response, Response::Rejected(_)))
        {
            timeout_at(deadline.into(), archive.confirm(outcome.index))
                .await
                .unwrap_or(Err(LogError::NotArchived))?;
        }
        Ok(outcome)
    }

    /// A bounded batch of the applied entries after `index`, empty for those of Raft itself. `None` if they are purged.
    pub async fn entries_after(&self, index: LogIndex) -> io::Result<Option<Vec<Bytes>>> {
        let (log, range) = (self.log.clone(), index.0 + 1..self.applied().0 + 1);
        if range.is_empty() {
            return Ok(Some(Vec::new()));
        }
        let entries = tokio::task::spawn_blocking(move || log.read_chunk(range)).await??;
        let follows = entries
            .first()
            .is_some_and(|first| first.log_id.index == index.0 + 1);
        let commands = entries.into_iter().map(|entry| match entry.payload {
            EntryPayload::Normal(command) => command.0,
            EntryPayload::Blank | EntryPayload::Membership(_) => Bytes::new(),
        });
        Ok(follows.then(|| commands.collect()))
    }

    /// The whole state as a snapshot stream, and its index.
    pub async fn export_state(
        &self,
        deadline: Instant,
    ) -> io::Result<(LogIndex, BoxStream<'static, io::Result<Bytes>>)> {
        let checkpoint = self.checkpoint(deadline).await.map_err(io::Error::other)?;
        let index = checkpoint.applied().index;
        let chunks = ReceiverStream::new(snapshot::export(Arc::from(checkpoint), 0)).map_ok(
            |part| match part {
                Exported::Data(bytes) => bytes,
                Exported::Skipped(_) => Bytes::new(),
            },
        );
        Ok((index, chunks.map_err(io::Error::other).boxed()))
    }
}
