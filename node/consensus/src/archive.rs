//! Exports the state and the applied log entries to an archive outside the cluster (the bucket), and restores them from
//! it.

use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::stream::{BoxStream, StreamExt as _, TryStreamExt as _};
use metadata::backup::Keep;
use metadata::command::Command;
use metadata::ids::LogIndex;
use metadata::log::{Archive, LogError, Ownership};
use metadata::pattern::RepositoryPattern;
use metadata::placement::PlacementTerms;
use metadata::response::{Outcome, Response};
use openraft::EntryPayload;
use storage::state::{Applied, StateStore};
use tokio::time::timeout_at;
use tokio_stream::wrappers::ReceiverStream;

use crate::backup::{StatePart, export_keeping};
use crate::error::RestoreError;
use crate::node::RaftNode;
use crate::restore::FROM_BUCKET;
use crate::snapshot::{self, Exported};
use crate::state_machine::apply_commands;

/// The number of log indexes that a restore skips. The old cluster may have used log indexes as ticket IDs or revisions
/// although their entries never reached the archive. The restored cluster must not reuse those indexes.
const SKIPPED_INDEXES: u64 = 1 << 24;

/// Returns true if `command` is a client's change to manifests or tags. Only these commands wait for the archive, so
/// that administration still works while the archive is down.
fn changes_images(command: &Command) -> bool {
    matches!(
        command.inner(),
        Command::PutManifest(_)
            | Command::Publish(_)
            | Command::DeleteManifest(_)
            | Command::DeleteTag(_)
            | Command::RestoreManifest(_)
            | Command::RestoreTag(_)
    )
}

impl RaftNode {
    /// Sets the archive. While this node is the only voter, it acknowledges a change to manifests or tags only after
    /// `archive` has stored the change.
    pub fn archive_to(&self, archive: Weak<dyn Archive>) {
        self.archive.get_or_init(|| archive);
    }

    /// Pauses or resumes this node's jobs that change anything outside the cluster. They are paused while the node's
    /// state may be out of date.
    pub fn hold_back(&self, is_held_back: bool) {
        self.held_back.store(is_held_back, Ordering::Relaxed);
    }

    pub(crate) fn archive_ownership(&self) -> Ownership {
        let archive = self.archive.get().and_then(Weak::upgrade);
        match archive.map_or(Ownership::Own, |archive| archive.ownership()) {
            Ownership::Own if self.held_back.load(Ordering::Relaxed) => Ownership::Unconfirmed,
            ownership => ownership,
        }
    }

    fn awaited_archive(&self) -> Option<Arc<dyn Archive>> {
        let archive = self.archive.get()?.upgrade()?;
        let is_sole_voter = self
            .status()
            .members
            .iter()
            .all(|member| member.is_voter == (member.node == self.options.node));
        is_sole_voter.then_some(archive)
    }

    pub(crate) async fn confirm_archived(
        &self,
        index: LogIndex,
        deadline: Instant,
    ) -> Result<(), LogError> {
        let Some(archive) = self.awaited_archive() else {
            return Ok(());
        };
        timeout_at(deadline.into(), archive.confirm(index))
            .await
            .unwrap_or(Err(LogError::NotArchived))
    }

    pub(crate) async fn propose_archived(
        &self,
        command: Command,
        subject: &str,
        deadline: Instant,
    ) -> Result<Outcome, LogError> {
        if changes_images(&command) && self.archive_ownership() == Ownership::Fenced {
            return Err(LogError::NotArchived);
        }
        let archive = changes_images(&command)
            .then(|| self.awaited_archive())
            .flatten();
        if let Some(archive) = &archive {
            timeout_at(deadline.into(), archive.check())
                .await
                .unwrap_or(Err(LogError::NotArchived))?;
        }
        let outcome = self.propose_command(command, subject, deadline).await?;
        if archive.is_some() && !matches!(outcome.response, Response::Rejected(_)) {
            self.confirm_archived(outcome.index, deadline).await?;
        }
        Ok(outcome)
    }

    /// Returns the next batch of applied entries after `index`, or `None` if those entries have been purged. The size
    /// of a batch is limited. Blank and membership entries are returned as empty bytes.
    pub async fn entries_after(&self, index: LogIndex) -> io::Result<Option<Vec<Bytes>>> {
        let (log, range) = (self.log.clone(), index.0 + 1..self.applied().0 + 1);
        if range.is_empty() {
            return Ok(Some(Vec::new()));
        }
        let entries = runtime::blocking(move || log.read_chunk(range)).await??;
        let follows = entries
            .first()
            .is_some_and(|first| first.log_id.index == index.0 + 1);
        let commands = entries.into_iter().map(|entry| match entry.payload {
            EntryPayload::Normal(command) => command.0,
            EntryPayload::Blank | EntryPayload::Membership(_) => Bytes::new(),
        });
        Ok(follows.then(|| commands.collect()))
    }

    /// Applies archived log entries to `state`, skipping those that are already applied. This function blocks the
    /// thread.
    pub fn replay(
        &self,
        state: &dyn StateStore,
        first: LogIndex,
        entries: Vec<Bytes>,
    ) -> io::Result<()> {
        let applied = state.applied().map_err(io::Error::other)?;
        if first.0 > applied.index.0 + 1 {
            return Err(io::Error::other(format!(
                "the log entries after index {} are missing",
                applied.index
            )));
        }
        let index = LogIndex((first.0 + entries.len() as u64).saturating_sub(1)).max(applied.index);
        let new = (first.0..)
            .map(LogIndex)
            .zip(entries)
            .filter(|(index, entry)| *index > applied.index && !entry.is_empty());
        let (changes, ..) = apply_commands(
            state,
            self.options.profile.feature_level,
            new.collect(),
            &Default::default(),
        )?;
        state
            .commit(changes, Applied { index, ..applied })
            .map_err(io::Error::other)
    }

    /// Turns this empty node into a new cluster with the given `state`, in the same way as restoring a backup.
    /// The cluster gets the given placement rules.
    pub async fn restore_with_rules(
        self: &Arc<Self>,
        state: Arc<dyn StateStore>,
        keep: Keep,
        rules: Vec<(RepositoryPattern, PlacementTerms)>,
    ) -> Result<(), RestoreError> {
        let mut incoming = self.receive_state()?;
        incoming.set_rules(rules);
        state.read(&mut |view| {
            let last_event = metadata::event::chain(view)?.last;
            incoming.additions.fork = Some((
                view.applied(),
                (keep == Keep::BucketAndProgress).then_some(last_event),
            ));
            Ok(())
        })?;
        let checkpoint = crate::log_store::blocking(move || {
            let applied = state.applied()?;
            state.commit(
                Default::default(),
                Applied {
                    index: LogIndex(applied.index.0 + SKIPPED_INDEXES),
                    ..applied
                },
            )?;
            state.checkpoint()
        });
        let mut parts = export_keeping(
            checkpoint
                .await
                .map_err(|error| RestoreError::Raft(error.to_string()))?,
            keep,
        );
        while let Some(part) = parts.recv().await {
            if let StatePart::Data(bytes) = part? {
                incoming.write(&bytes).await?;
            }
        }
        match incoming.install(FROM_BUCKET, Duration::ZERO).await {
            // `Late` only means that the node is not the leader yet. It registers itself later, once it has joined the
            // new cluster.
            Ok(_) | Err(RestoreError::Late) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Returns the log index of the current state, and the whole state as a snapshot stream.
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
