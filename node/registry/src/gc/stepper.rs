//! Proposes the steps of garbage collection on the node that leads.
//!
//! Whether this node leads is a hint. A node that leads no longer cannot commit; steps that an earlier leader left in the
//! log are checked when they are applied, and those of an earlier epoch are refused.

use std::collections::HashSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Instant;

use metadata::apply::{DELETED_TTL_MS, MAX_BLOBS_PER_COMMAND, MAX_MANIFESTS_PER_COMMAND};
use metadata::cached;
use metadata::command::{
    CollectManifests, Command, CondemnedBlob, DeleteBlobs, GcLimits, GcStep, PauseGc,
    UnneededManifest,
};
use metadata::ids::LogTime;
use metadata::query::{self, GcStatus, Unneeded};
use metadata::response::{GcStepped, Rejection, Response};
use runtime::Age as _;
use runtime::Job;
use storage::failpoints::blob_hit;
use tokio::sync::{Mutex, mpsc, oneshot};

use super::verifier::{Verdict, verify};
use super::{GcError, GcRound, PROPOSAL_TIMEOUT, Reply};
use crate::{GcOptions, Registry};

/// Steps of one round: what is more waits for the next, so that a round ends.
const STEPS_PER_ROUND: usize = 200;

/// Blobs that one scan of all manifests can confirm: bounds the memory of a scan, about 80 bytes each.
const CANDIDATES_MAX: usize = 100_000;

/// Unneeded manifests looked at in one view. A round that the clock started looks at no more: the next one goes on there.
const UNNEEDED_PAGE: usize = 2_000;

/// What the stepper remembers between rounds.
#[derive(Default)]
pub(crate) struct Memory {
    /// When the last scan of all manifests ended.
    verified_at: Option<Instant>,
    /// Where the search for untagged manifests goes on, rule by rule.
    unneeded_after: Vec<Option<UnneededManifest>>,
    histories: super::histories::Pass,
}

pub(super) fn start(registry: &Arc<Registry>, requests: mpsc::Receiver<Reply>) {
    let (log, work) = (registry.log.clone(), registry.shutdown.clone());
    let (collected, requests) = (Arc::downgrade(registry), Arc::new(Mutex::new(requests)));
    // A change cancels the running round, so that nothing more is deleted under the old options.
    let options = registry.options.map(|options| options.gc.clone());
    let collection = options.rerun(move |options| {
        let (leads, is_automatic) = (metadata::log::leading(&log), options.is_automatic);
        let job = Job::new(&work, "gc", "collect garbage", options.interval);
        let job = job.on_leader(move || is_automatic && leads());
        collect(collected.clone(), job.delayed().steady(), requests.clone())
    });
    (registry.shutdown).background("garbage collection", collection);
}

async fn collect(
    collected: Weak<Registry>,
    mut job: Job,
    requests: Arc<Mutex<mpsc::Receiver<Reply>>>,
) {
    let (mut memory, mut requests) = (Memory::default(), requests.lock().await);
    loop {
        let reply = tokio::select! {
            request = requests.recv() => match request {
                Some(reply) => Some(reply),
                None => return,
            },
            is_due = job.wait() => if is_due { None } else { continue },
        };
        let Some(registry) = collected.upgrade() else {
            return;
        };
        if let Some(reply) = reply {
            // Whoever asked may have gone.
            drop(reply.send(registry.step(&mut memory, true).await));
            continue;
        }
        let round = async {
            match registry.step(&mut memory, false).await {
                // `health` has a warning of its own for a pause.
                Ok(_) | Err(GcError::Paused(_)) => Ok(()),
                Err(error) => Err(error),
            }
        };
        job.run(round).await;
    }
}

impl Registry {
    /// A round that the clock or an operator asked for.
    async fn step(&self, memory: &mut Memory, is_wanted: bool) -> Result<GcRound, GcError> {
        let round = self.round(memory, is_wanted).await?;
        let activity = &self.gc.activity;
        activity.rounds.fetch_add(1, Ordering::Relaxed);
        if round != GcRound::default() {
            activity.busy_rounds.fetch_add(1, Ordering::Relaxed);
        }
        *activity.last_round.lock() = Some((runtime::now(), round.clone()));
        Ok(round)
    }

    /// Asks the stepper of this node for a round now.
    ///
    /// # Errors
    /// [`GcError`]; `NotLeader` when another node leads.
    pub async fn gc_run(&self) -> Result<GcRound, GcError> {
        if !self.log.is_leader() {
            return Err(GcError::NotLeader);
        }
        let (reply, answer) = oneshot::channel();
        self.gc.rounds.try_send(reply).map_err(|_| GcError::Busy)?;
        answer.await.unwrap_or(Err(GcError::Stopping))
    }

    /// Everything that is due. `is_wanted` confirms by a scan at once, however short ago the last one was.
    pub(crate) async fn round(
        &self,
        memory: &mut Memory,
        is_wanted: bool,
    ) -> Result<GcRound, GcError> {
        let gc = self.gc_look(query::gc)?;
        if let Some(reason) = gc.paused {
            return Err(GcError::Paused(reason));
        }
        let mut round = GcRound::default();
        self.collect_untagged(
            &self.options.get().gc.untagged,
            gc.epoch,
            memory,
            is_wanted,
            &mut round,
        )
        .await?;
        self.steps(&self.options.get().gc, gc.epoch, is_wanted, &mut round)
            .await?;
        self.delete_condemned(
            &self.options.get().gc,
            gc.epoch,
            memory,
            is_wanted,
            &mut round,
        )
        .await?;
        self.forget_deleted_tags(gc.epoch, &mut memory.histories, is_wanted)
            .await?;
        if round != GcRound::default() {
            tracing::info!(
                links = round.removed_links,
                blobs = round.deleted_blobs,
                manifests = round.purged_manifests,
                bytes = round.copy_bytes,
                "garbage collected"
            );
        }
        Ok(round)
    }

    /// The stages before the last.
    pub(super) async fn steps(
        &self,
        options: &GcOptions,
        epoch: u64,
        is_wanted: bool,
        round: &mut GcRound,
    ) -> Result<(), GcError> {
        let limits = limits(options);
        // An idle cluster writes nothing to its log.
        let (gc, now) = self.gc_look(|view| Ok((query::gc(view)?, query::time(view)?.0)))?;
        if !is_wanted && !is_due(&gc, &limits, now) {
            return Ok(());
        }
        let command = Command::GcStep(GcStep {
            epoch,
            limits,
            budget: options.step_budget,
        });
        for _ in 0..STEPS_PER_ROUND {
            blob_hit("gc_step_before_propose")?;
            match self.gc_propose(command.clone(), "").await? {
                Response::GcStepped(stepped) => {
                    add(round, &stepped);
                    if !stepped.is_more_due {
                        return Ok(());
                    }
                }
                other => return Err(GcError::Unexpected(Box::new(other))),
            }
        }
        round.is_more_due = true;
        Ok(())
    }

    /// The last stage: what the manifests themselves confirm.
    pub(super) async fn delete_condemned(
        &self,
        options: &GcOptions,
        epoch: u64,
        memory: &mut Memory,
        is_wanted: bool,
        round: &mut GcRound,
    ) -> Result<(), GcError> {
        let mut blobs = self.gc_look(|view| {
            query::condemned_blobs(view, options.quarantine_ms, None, CANDIDATES_MAX)
        })?;
        if blobs.is_empty() {
            return Ok(());
        }
        if self.gc_look(query::is_exporting)? {
            round.kept_for_backup = blobs.len() as u64;
            return Ok(());
        }
        let last = memory.verified_at.map(|at| at.age());
        if !is_wanted && last.is_some_and(|elapsed| elapsed < options.verify_interval) {
            round.unverified_blobs = blobs.len() as u64;
            return Ok(());
        }
        round.is_more_due |= blobs.len() == CANDIDATES_MAX;
        let verdict = self.verify(&blobs, round).await?;
        memory.verified_at = Some(runtime::now());
        let held = match verdict {
            Verdict::Agreed { held } => held,
            Verdict::Disagreed { reason } => {
                return self.raise_alarm(reason, round).await;
            }
        };
        round.held_blobs = held.len() as u64;
        blobs.retain(|blob| !held.contains(&blob.digest));
        let budget = (options.step_budget as usize).clamp(1, MAX_BLOBS_PER_COMMAND);
        for batch in blobs.chunks(budget) {
            let command = Command::DeleteBlobs(DeleteBlobs {
                epoch,
                quarantine_ms: options.quarantine_ms,
                blobs: batch.to_vec(),
            });
            blob_hit("gc_delete_before_propose")?;
            let answer = match self.gc_propose(command, "").await {
                // A backup began after the look above.
                Err(GcError::Refused(Rejection::BlobsHeld)) => {
                    round.kept_for_backup += batch.len() as u64;
                    continue;
                }
                answer => answer?,
            };
            match answer {
                Response::BlobsDeleted(deleted) => {
                    round.deleted_blobs += deleted.digests.len() as u64;
                    round.blob_bytes += deleted.blob_bytes;
                    round.copy_bytes += deleted.copy_bytes;
                }
                other => return Err(GcError::Unexpected(Box::new(other))),
            }
        }
        Ok(())
    }

    async fn verify(
        &self,
        blobs: &[CondemnedBlob],
        round: &mut GcRound,
    ) -> Result<Verdict, GcError> {
        let candidates: HashSet<_> = blobs.iter().map(|blob| blob.digest).collect();
        let scanned = Arc::new(AtomicU64::new(0));
        let scan = &self.gc.activity.scan;
        *scan.lock() = Some(scanned.clone());
        let verdict = verify(&self.log, candidates, &scanned).await;
        *scan.lock() = None;
        round.verified_manifests = scanned.load(Ordering::Relaxed);
        verdict
    }

    /// A manifest needs what the indexes call unneeded: nothing is deleted until a person has looked.
    async fn raise_alarm(&self, reason: String, round: &mut GcRound) -> Result<(), GcError> {
        tracing::error!(%reason, "garbage collection is paused: a stored manifest may need a blob that the reference \
             indexes list as unused");
        let pause = Command::PauseGc(PauseGc {
            reason: format!("the verifier disagrees: {reason}"),
        });
        round.disagreement = Some(reason);
        self.gc_propose(pause, "").await.map(drop)
    }

    /// Deletes untagged manifests where the operator asked for it.
    pub(super) async fn collect_untagged(
        &self,
        rules: &[super::UntaggedRule],
        epoch: u64,
        memory: &mut Memory,
        is_wanted: bool,
        round: &mut GcRound,
    ) -> Result<(), GcError> {
        memory.unneeded_after.resize(rules.len(), None);
        for (rule, after) in rules.iter().zip(&mut memory.unneeded_after) {
            if is_wanted {
                *after = None;
            }
            loop {
                let page = self.gc_look(|view| {
                    let min_age_ms = rule.min_age_ms;
                    query::unneeded_manifests(view, min_age_ms, after.as_ref(), UNNEEDED_PAGE)
                })?;
                let last = page.last().map(|last| last.manifest);
                *after = last.filter(|_| page.len() == UNNEEDED_PAGE);
                let matches =
                    |found: &Unneeded| rule.matches(&found.repository, found.lost_subject);
                let matching = Vec::from_iter(page.into_iter().filter(matches));
                let found = self.gc_look(|view| {
                    let mut idle = Vec::new();
                    for found in cached::without_earlier_images(view, matching)? {
                        if !rule.spares(view, &found, self.shutdown.clock().unix_ms())? {
                            idle.push(found.manifest);
                        }
                    }
                    Ok(idle)
                })?;
                self.collect_manifests(epoch, rule.min_age_ms, &found, round)
                    .await?;
                if !is_wanted || after.is_none() {
                    break;
                }
            }
        }
        Ok(())
    }

    async fn collect_manifests(
        &self,
        epoch: u64,
        min_age_ms: u64,
        manifests: &[UnneededManifest],
        round: &mut GcRound,
    ) -> Result<(), GcError> {
        let budget =
            (self.options.get().gc.step_budget as usize).clamp(1, MAX_MANIFESTS_PER_COMMAND);
        for batch in manifests.chunks(budget) {
            let command = Command::CollectManifests(CollectManifests {
                epoch,
                min_age_ms,
                manifests: batch.to_vec(),
            });
            match self.gc_propose(command, "").await? {
                Response::ManifestsCollected(collected) => {
                    round.collected_manifests += collected.len() as u64;
                }
                other => return Err(GcError::Unexpected(Box::new(other))),
            }
        }
        Ok(())
    }

    /// Proposes; a refusal is an error.
    pub(crate) async fn gc_propose(
        &self,
        command: Command,
        subject: &str,
    ) -> Result<Response, GcError> {
        let deadline = runtime::now() + PROPOSAL_TIMEOUT;
        let outcome = self.log.propose(command, subject, deadline).await;
        match outcome.map_err(GcError::Unavailable)?.response {
            Response::Rejected(rejection) => Err(GcError::Refused(rejection)),
            response => Ok(response),
        }
    }

    /// What this node has applied, in one view.
    pub(crate) fn gc_look<T>(
        &self,
        query: impl FnOnce(&dyn metadata::view::MetadataView) -> Result<T, metadata::view::ViewError>,
    ) -> Result<T, GcError> {
        metadata::log::read(&*self.log, query).map_err(GcError::Unreadable)
    }
}

/// Whether a step would find something to do.
fn is_due(gc: &GcStatus, limits: &GcLimits, now: LogTime) -> bool {
    let heads = &gc.heads;
    let waits = [
        (heads.deleted_manifests, limits.undelete_ms),
        (heads.unreferenced_links, limits.grace_ms),
        (heads.unlinked_blobs, limits.condemn_delay_ms),
        (heads.empty_repositories, limits.grace_ms),
        (heads.deleted_blobs, DELETED_TTL_MS),
        (heads.purged_manifests, DELETED_TTL_MS),
    ];
    let has_waited = |(since, wait_ms): (Option<LogTime>, u64)| {
        since.is_some_and(|since| since.plus_ms(wait_ms) <= now)
    };
    gc.is_unfinished || waits.into_iter().any(has_waited)
}

pub(super) fn limits(options: &GcOptions) -> GcLimits {
    GcLimits {
        grace_ms: options.grace_ms,
        condemn_delay_ms: options.condemn_delay_ms,
        undelete_ms: options.undelete_ms,
    }
}

fn add(round: &mut GcRound, stepped: &GcStepped) {
    round.purged_manifests += stepped.purged_manifests;
    round.removed_links += stepped.removed_links;
    round.condemned_blobs += stepped.condemned_blobs;
    round.removed_repositories += stepped.removed_repositories;
}
