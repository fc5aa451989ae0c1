//! Implements `gc run --now`, which collects garbage without the usual waiting periods. It frees the blobs of deleted
//! images, but keeps other unreferenced blobs that a push in progress may need.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::BoxFuture;
use metadata::apply::{MAX_BLOBS_PER_COMMAND, MAX_TICKETS_PER_COMMAND};
use metadata::command::{CloseTickets, Command, RemoveLinks, Tick, UnreferencedLink};
use metadata::feature_level::FLOOR;
use metadata::ids::LogTime;
use metadata::query;
use metadata::response::Response;
use oci::{Digest, RepositoryName};

use super::claims::{self, BlobUse};
use super::stepper::Memory;
use super::{GcError, GcRound, PROPOSAL_TIMEOUT};
use crate::{GcOptions, Registry, ticket_of_name};

/// Calls [`Registry::blob_uses`] on every node that may serve clients, and fails if one is unreachable.
pub type AskNodes<'a> = dyn Fn(Vec<(RepositoryName, Digest)>) -> BoxFuture<'a, Result<Vec<Vec<BlobUse>>, GcError>>
    + Sync
    + 'a;

/// For each repository, the number of bytes kept for unfinished pushes, and the time until all of those bytes can be
/// collected.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Unfinished(pub BTreeMap<RepositoryName, (u64, Duration)>);

impl Unfinished {
    /// Adds the size of one kept blob or upload to the repository's total.
    pub fn add(&mut self, repository: &RepositoryName, bytes: u64, time_left: Duration) {
        if bytes > 0 {
            let entry = self.0.entry(repository.clone()).or_default();
            *entry = (entry.0 + bytes, entry.1.max(time_left));
        }
    }
}

/// The result of a garbage collection round that skipped the waiting periods.
#[derive(Debug, Default)]
pub struct ImmediateRound {
    /// The counts of manifests, links and blobs that the round removed.
    pub round: GcRound,
    /// The number of unreferenced blob links that were kept because a push in progress may need them.
    pub kept_links: u64,
    /// The sizes of the blobs that were kept only for unfinished pushes.
    pub unfinished: Unfinished,
}

type Page = Vec<(RepositoryName, UnreferencedLink)>;

impl Registry {
    /// Purges deleted manifests and deletes their blobs at once. If a push in progress relied on one of those blobs,
    /// its manifest will be rejected.
    pub async fn collect_now(
        &self,
        ask: &AskNodes<'_>,
        abandons_pushes: bool,
    ) -> Result<ImmediateRound, GcError> {
        self.log
            .require_level(FLOOR, runtime::now() + PROPOSAL_TIMEOUT)
            .await
            .map_err(GcError::Unavailable)?;
        // Check that every node is reachable before purging anything.
        ask(Vec::new()).await?;
        let gc = self.gc_look(query::gc)?;
        if let Some(reason) = gc.paused {
            return Err(GcError::Paused(reason));
        }
        let (started, mut done) = (self.advance_log_time().await?, ImmediateRound::default());
        let spared = if abandons_pushes {
            BTreeSet::new()
        } else {
            self.spare_for_pushes(ask, started, gc.epoch, &mut done)
                .await?
        };
        done.kept_links = spared.len() as u64;
        let round = &mut done.round;
        let mut options = GcOptions {
            undelete_ms: 0,
            condemn_delay_ms: 0,
            quarantine_ms: 0,
            ..self.options.get().gc.clone()
        };
        self.purge_with_referrers(&options, gc.epoch, round).await?;
        let (purged, mut after) = (self.advance_log_time().await?, None);
        while let Some(page) = self.links_before(purged, &mut after)? {
            let mut unused = Vec::new();
            for (_, link) in page.into_iter().filter(|(_, link)| !spared.contains(link)) {
                // Also remove the links that became unreferenced during this round because the referrers that used them
                // were purged.
                if link.since < started || self.gc_look(|view| query::was_named(view, &link))? {
                    unused.push(link);
                }
            }
            self.remove_links(gc.epoch, unused, round).await?;
        }
        options.undelete_ms = self.options.get().gc.undelete_ms;
        self.steps(&options, gc.epoch, true, round).await?;
        self.delete_condemned(&options, gc.epoch, &mut Memory::default(), true, round)
            .await?;
        Ok(done)
    }

    /// Purges deleted manifests and their referrers. This takes a loop, because a referrer can only be collected after
    /// its subject is purged, and it may have referrers of its own.
    async fn purge_with_referrers(
        &self,
        options: &GcOptions,
        epoch: u64,
        round: &mut GcRound,
    ) -> Result<(), GcError> {
        let mut rules = options.untagged.clone();
        rules.retain(|rule| rule.only_referrers);
        rules.iter_mut().for_each(|rule| rule.min_age_ms = 0);
        loop {
            self.steps(options, epoch, true, round).await?;
            let before = round.collected_manifests;
            self.collect_untagged(&rules, epoch, &mut Memory::default(), true, round)
                .await?;
            if round.collected_manifests == before {
                return Ok(());
            }
        }
    }

    /// Goes through the blob links that no manifest references. Returns the links that a push in progress may need, and
    /// removes the others.
    async fn spare_for_pushes(
        &self,
        ask: &AskNodes<'_>,
        started: LogTime,
        epoch: u64,
        done: &mut ImmediateRound,
    ) -> Result<BTreeSet<UnreferencedLink>, GcError> {
        let (mut spared, mut counted, mut after) = (BTreeSet::new(), BTreeSet::new(), None);
        while let Some(page) = self.links_before(started, &mut after)? {
            let named = page.iter().map(|(name, link)| (name.clone(), link.digest));
            let (nodes, mut unused) = (ask(named.collect()).await?, Vec::new());
            self.gc_look(|view| {
                for (at, (name, link)) in page.iter().enumerate() {
                    let uses = nodes.iter().filter_map(|node| node.get(at).copied());
                    let seen = uses.fold(BlobUse::default(), BlobUse::merge);
                    match seen.time_left(Duration::from_millis(started.0 - link.since.0)) {
                        Some(time_left) if !query::was_named(view, link)? => {
                            spared.insert(*link);
                            if !query::is_referenced(view, &link.digest)?
                                && counted.insert(link.digest)
                                && let Some(blob) = query::blob(view, &link.digest)?
                            {
                                done.unfinished.add(name, blob.size_bytes, time_left);
                            }
                        }
                        _ => unused.push(*link),
                    }
                }
                Ok(())
            })?;
            self.remove_links(epoch, unused, &mut done.round).await?;
        }
        Ok(spared)
    }

    /// Returns the next page of blob links that have been unreferenced since before `started`, or `None` after the last
    /// page.
    fn links_before(
        &self,
        started: LogTime,
        after: &mut Option<UnreferencedLink>,
    ) -> Result<Option<Page>, GcError> {
        let mut page = self.gc_look(|view| {
            query::unreferenced_links(view, after.as_ref(), MAX_BLOBS_PER_COMMAND)
        })?;
        page.retain(|(_, link)| link.since < started);
        *after = page.last().map(|(_, last)| *last);
        Ok(after.map(|_| page))
    }

    async fn remove_links(
        &self,
        epoch: u64,
        links: Vec<UnreferencedLink>,
        round: &mut GcRound,
    ) -> Result<(), GcError> {
        if !links.is_empty()
            && let Response::GcStepped(done) = self
                .gc_propose(Command::RemoveLinks(RemoveLinks { epoch, links }), "")
                .await?
        {
            round.removed_links += done.removed_links;
        }
        Ok(())
    }

    /// Cancels this node's abandoned uploads, or every upload if `all` is true, and returns the sizes of the remaining
    /// uploads. Each upload's ticket is closed before its data is deleted, as invariant I3 requires.
    pub async fn cancel_uploads(&self, all: bool) -> Result<Unfinished, GcError> {
        let (mut tickets, mut rest) = (BTreeSet::new(), Unfinished::default());
        for session in self.sessions.all() {
            match claims::time_left(&session).filter(|_| !all) {
                Some(time_left) => rest.add(&session.repository, session.offset_bytes(), time_left),
                None => drop(tickets.insert(session.ticket())),
            }
        }
        if all {
            // Uploads from before a restart have no session in memory, so find them by their files.
            let staged = self.blobs.staged_names().await?;
            tickets.extend(staged.iter().filter_map(|name| ticket_of_name(name)));
        }
        for batch in Vec::from_iter(tickets).chunks(MAX_TICKETS_PER_COMMAND) {
            let tickets = batch.to_vec();
            self.gc_propose(Command::CloseTickets(CloseTickets { tickets }), "")
                .await?;
        }
        self.gc_barrier().await?;
        if let Err(error) = self.tend_uploads().await {
            tracing::warn!(%error, "failed to remove abandoned uploads");
        }
        Ok(rest)
    }

    /// Advances the replicated clock by a millisecond, so that links used from now on have a later timestamp than all
    /// links used before.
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
}
