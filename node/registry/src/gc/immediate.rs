//! A round without waiting periods. It frees the blobs of deleted images, and spares the others that a push may need.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::BoxFuture;
use metadata::apply::{MAX_BLOBS_PER_COMMAND, MAX_TICKETS_PER_COMMAND};
use metadata::command::{CloseTickets, Command, RemoveLinks, Tick, UnreferencedLink};
use metadata::feature_level::GUARDS_LEVEL;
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

/// The bytes that stay for unfinished pushes, by repository, and the time after which a round frees the last of them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Unfinished(pub BTreeMap<RepositoryName, (u64, Duration)>);

impl Unfinished {
    /// Adds one blob or upload.
    pub fn add(&mut self, repository: &RepositoryName, bytes: u64, time_left: Duration) {
        if bytes > 0 {
            let entry = self.0.entry(repository.clone()).or_default();
            *entry = (entry.0 + bytes, entry.1.max(time_left));
        }
    }
}

/// The outcome of a round without waiting periods.
#[derive(Debug, Default)]
pub struct ImmediateRound {
    /// What it freed.
    pub round: GcRound,
    /// Links that it kept for pushes.
    pub kept_links: u64,
    /// Those of their blobs that no image needs.
    pub unfinished: Unfinished,
}

type Page = Vec<(RepositoryName, UnreferencedLink)>;

impl Registry {
    /// [`Registry::collect_now`] that abandons no push. Also returns how many links it kept for pushes.
    pub async fn gc_run_now(&self, ask: &AskNodes<'_>) -> Result<(GcRound, u64), GcError> {
        let done = self.collect_now(ask, false).await?;
        Ok((done.round, done.kept_links))
    }

    /// Purges deleted manifests and deletes their blobs. A push that relied on one is refused its manifest.
    pub async fn collect_now(
        &self,
        ask: &AskNodes<'_>,
        abandons_pushes: bool,
    ) -> Result<ImmediateRound, GcError> {
        self.log
            .require_level(GUARDS_LEVEL, runtime::now() + PROPOSAL_TIMEOUT)
            .await
            .map_err(GcError::Unavailable)?;
        // Before anything is purged.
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
            ..self.options.gc.clone()
        };
        self.purge_with_referrers(&options, gc.epoch, round).await?;
        let (purged, mut after) = (self.advance_log_time().await?, None);
        while let Some(page) = self.links_before(purged, &mut after)? {
            let mut unused = Vec::new();
            for (_, link) in page.into_iter().filter(|(_, link)| !spared.contains(link)) {
                // The links of referrers have lost their manifest only during this round.
                if link.since < started || self.gc_look(|view| query::was_named(view, &link))? {
                    unused.push(link);
                }
            }
            self.remove_links(gc.epoch, unused, round).await?;
        }
        options.undelete_ms = self.options.gc.undelete_ms;
        self.steps(&options, gc.epoch, true, round).await?;
        self.delete_condemned(&options, gc.epoch, &mut Memory::default(), true, round)
            .await?;
        Ok(done)
    }

    /// A referrer loses its subject only by the purge, and may have referrers itself.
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

    /// Of the links that no manifest names before the purge, returns those that a push may need, and removes the others.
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

    /// The next page of the links that have been unreferenced since before `started`.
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

    /// Cancels this node's abandoned uploads, or all of them, and returns the rest. The tickets close first, which keeps I3.
    pub async fn cancel_uploads(&self, all: bool) -> Result<Unfinished, GcError> {
        let (mut tickets, mut rest) = (BTreeSet::new(), Unfinished::default());
        for session in self.sessions.all() {
            match claims::time_left(&session).filter(|_| !all) {
                Some(time_left) => rest.add(&session.repository, session.offset_bytes(), time_left),
                None => drop(tickets.insert(session.ticket())),
            }
        }
        if all {
            // Those from before a restart have no session.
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
}
