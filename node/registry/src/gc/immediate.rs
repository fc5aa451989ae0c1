//! A round without waiting periods. It spares what a push in progress may need.

use std::collections::BTreeSet;
use std::time::Instant;

use futures::future::BoxFuture;
use metadata::apply::MAX_BLOBS_PER_COMMAND;
use metadata::command::{Command, RemoveLinks, Tick, UnreferencedLink};
use metadata::feature_level::GUARDS_LEVEL;
use metadata::ids::LogTime;
use metadata::query;
use metadata::response::Response;
use oci::{Digest, RepositoryName};

use super::claims::{BlobUse, PUSH_TIME};
use super::stepper::Memory;
use super::{GcError, GcRound, PROPOSAL_TIMEOUT};
use crate::{GcOptions, Registry};

/// Calls [`Registry::blob_uses`] on every node that may serve clients, and fails if one is unreachable.
pub type AskNodes<'a> = dyn Fn(Vec<(RepositoryName, Digest)>) -> BoxFuture<'a, Result<Vec<Vec<BlobUse>>, GcError>>
    + Sync
    + 'a;

impl Registry {
    /// Purges deleted manifests and deletes their blobs. Also returns how many links it kept for pushes.
    pub async fn gc_run_now(&self, ask: &AskNodes<'_>) -> Result<(GcRound, u64), GcError> {
        self.log
            .require_level(GUARDS_LEVEL, Instant::now() + PROPOSAL_TIMEOUT)
            .await
            .map_err(GcError::Unavailable)?;
        // Before anything is purged.
        ask(Vec::new()).await?;
        let gc = self.gc_look(query::gc)?;
        if let Some(reason) = gc.paused {
            return Err(GcError::Paused(reason));
        }
        let started = self.advance_log_time().await?;
        let (uploaded, mut round) = (self.recent_uploads(started)?, GcRound::default());
        let busy = BTreeSet::from_iter(uploaded.iter().map(|link| link.repository));
        let mut options = GcOptions {
            undelete_ms: 0,
            condemn_delay_ms: 0,
            quarantine_ms: 0,
            ..self.options.gc.clone()
        };
        self.steps(&options, gc.epoch, true, &mut round).await?;
        let (mut after, mut kept) = (None, 0);
        loop {
            let mut page = self.gc_look(|view| {
                query::unreferenced_links(view, after.as_ref(), MAX_BLOBS_PER_COMMAND)
            })?;
            page.retain(|(_, link)| link.since < started);
            let Some((_, last)) = page.last() else { break };
            after = Some(*last);
            let nodes = ask(page
                .iter()
                .map(|(name, link)| (name.clone(), link.digest))
                .collect())
            .await?;
            let unused = page.iter().enumerate().filter(|(at, (_, link))| {
                let seen = nodes
                    .iter()
                    .filter_map(|node| node.get(*at).copied())
                    .fold(BlobUse::default(), BlobUse::merge);
                !uploaded.contains(link) && !seen.is_needed(busy.contains(&link.repository))
            });
            let command = RemoveLinks {
                epoch: gc.epoch,
                links: unused.map(|(_, (_, link))| *link).collect(),
            };
            if let Response::GcStepped(done) =
                self.gc_propose(Command::RemoveLinks(command), "").await?
            {
                round.removed_links += done.removed_links;
                kept += page.len() as u64 - done.removed_links;
            }
        }
        options.undelete_ms = self.options.gc.undelete_ms;
        self.steps(&options, gc.epoch, true, &mut round).await?;
        self.delete_condemned(&options, gc.epoch, &mut Memory::default(), true, &mut round)
            .await?;
        Ok((round, kept))
    }

    /// By a millisecond, so that a link that is used from now on has another time than any before.
    async fn advance_log_time(&self) -> Result<LogTime, GcError> {
        let (before, _) = self.gc_look(query::time)?;
        loop {
            let (now, previous_sequence) = self.gc_look(query::time)?;
            if now > before {
                return Ok(now);
            }
            self.gc_propose(
                Command::Tick(Tick {
                    previous_sequence,
                    elapsed_ms: 1,
                }),
                "",
            )
            .await?;
        }
    }

    /// Links that still wait for their manifest.
    fn recent_uploads(&self, now: LogTime) -> Result<BTreeSet<UnreferencedLink>, GcError> {
        let (mut recent, mut after) = (BTreeSet::new(), None);
        loop {
            let page = self.gc_look(|view| {
                query::unreferenced_links(view, after.as_ref(), MAX_BLOBS_PER_COMMAND)
            })?;
            let Some((_, last)) = page.last() else {
                return Ok(recent);
            };
            after = Some(*last);
            recent.extend(
                page.into_iter()
                    .map(|(_, link)| link)
                    .filter(|link| link.since.plus_ms(PUSH_TIME.as_secs() * 1000) >= now),
            );
        }
    }
}
