//! The background task of one sync rule, which schedules its runs and records their progress.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use futures::FutureExt as _;
use metadata::ids::LogIndex;
use metadata::resource::{self, Stored};
use metadata::{cached, log};
use oci::{Algorithm, Digest, Reference, RepositoryName};
use proto::resource::{SyncProgress, SyncRule};
use runtime::{Job, JobProgress, Pacer, Shutdown, Turns};

use super::events::Followed;
use super::guard::Guard;
use super::withheld::confinement;
use super::{Progress, Rules, SUBJECT_PREFIX, follows_source, secret_name};
use crate::block::BlockCache;
use crate::cache::Cache;
use crate::copy::{Copied, Copier, Pair};
use crate::remote::Remote;
use crate::rule_scope;
use metadata::placement::Topology;
use registry::content::Local;
use registry::content::{ContentError, Result};

const IDLE_INTERVAL: Duration = Duration::from_millis(200);
const RETRY_FIRST: Duration = Duration::from_millis(500);
const RETRY_DURING_RUN: Duration = Duration::from_secs(5);
const RATE_LIMIT_LONGEST: Duration = Duration::from_secs(3600);
/// The maximum number of attempts to copy one tag while both registries are reachable.
const ATTEMPTS: u32 = 3;
/// The maximum length of a failure message. It bounds the size of the progress record, which holds four lists of
/// failures.
const FAILURE_MAX_BYTES: usize = 512;

pub(super) struct Worker {
    pub(super) local: Local,
    pub(super) cache: Arc<Cache>,
    pub(super) name: String,
    pub(super) rule: SyncRule,
    pub(super) revision: LogIndex,
    job: JobProgress,
    pacer: Arc<Pacer>,
    blobs: Turns<Digest>,
    /// Per-repository locks that serialize the copies of a full sync and of events. Without them, the slower copy could
    /// reset a tag to an older digest.
    repositories: Turns<RepositoryName>,
    pub(super) is_peer_identified: AtomicBool,
    pub(super) blocks: BlockCache,
    /// The time at which the conflicts were last checked.
    pub(super) rechecked_at: parking_lot::Mutex<Option<Instant>>,
}

/// Formats a failure as `NAME: reason` for the rule's progress record, truncating it if necessary.
pub(super) fn failure(what: &str, error: &ContentError) -> String {
    let line = format!("{what}: {error}");
    line[..line.floor_char_boundary(FAILURE_MAX_BYTES)].to_owned()
}

/// Returns true if a full sync is due, because the rule's interval has passed or failed images should be retried.
pub(super) fn is_due(rule: &SyncRule, progress: &SyncProgress, now_ms: u64) -> bool {
    let last = progress.last.clone().unwrap_or_default();
    let idle_ms = now_ms.abs_diff(last.finished_unix_ms);
    // Retry failed images on a timer. The source may allow a blocked image once it is scanned or signed, and no event
    // announces that.
    let retries =
        follows_source(rule) && (last.failed_tags > 0 || !progress.event_failures.is_empty());
    let retry_ms = last
        .finished_unix_ms
        .saturating_sub(last.started_unix_ms)
        .saturating_mul(10)
        .clamp(60_000, 3_600_000);
    (1..=idle_ms).contains(&rule.interval_ms) || (retries && idle_ms >= retry_ms)
}

impl Worker {
    pub(super) fn new(local: &Local, cache: Arc<Cache>, rule: Stored<SyncRule>) -> Worker {
        Worker {
            local: local.acting_as(format!("{SUBJECT_PREFIX}{}", rule.name)),
            cache,
            name: rule.name,
            pacer: Arc::new(Pacer::new(rule.body.max_bytes_per_second)),
            rule: rule.body,
            revision: rule.revision,
            job: JobProgress::default(),
            blobs: Turns::default(),
            repositories: Turns::default(),
            is_peer_identified: AtomicBool::new(false),
            blocks: BlockCache::default(),
            rechecked_at: parking_lot::Mutex::default(),
        }
    }

    pub(super) async fn work(mut self, work: Shutdown) {
        let job = Job::new(&work, &self.local.subject, "sync", IDLE_INTERVAL);
        let (mut job, mut remote) = (job.on_leader(log::leading_original(&self.local.log)), None);
        self.job = job.progress();
        loop {
            if let Some(Err(error)) = job.run(self.step(&mut remote)).await {
                drop(
                    self.update(|progress| progress.error = error.to_string())
                        .await,
                );
                if let ContentError::RateLimited(Some(wait)) = error {
                    job.run_next_in(wait.clamp(RETRY_FIRST, RATE_LIMIT_LONGEST));
                }
            }
        }
    }

    async fn step(&self, remote: &mut Option<Remote>) -> Result<()> {
        let Some(Stored { body: progress, .. }) = self.progress()? else {
            return Ok(());
        };
        let is_new = remote.is_none();
        let remote = match remote {
            Some(remote) => &*remote,
            none => none.insert(self.connect()?),
        };
        // Identify the remote cluster now if no run is pending that would do so. The other cluster's rules must
        // recognise this rule even before its first run.
        if is_new && progress.peer_fingerprint.is_empty() && progress.requested <= progress.finished
        {
            return self.identify_peer(remote, true).await;
        }
        tokio::select! {
            outcome = Box::pin(self.advance(remote, progress)) => outcome,
            outcome = self.show_stalls(remote) => outcome,
        }
    }

    /// Reports stalled downloads in the rule's status. A download keeps retrying during an outage, which would
    /// otherwise go unnoticed.
    async fn show_stalls(&self, remote: &Remote) -> Result<()> {
        let mut stalls = remote.stall.subscribe();
        while stalls.changed().await.is_ok() {
            let stall = stalls.borrow_and_update().clone();
            match &stall {
                Some(error) => self.job.stalled("resume a download", error),
                None => self.job.succeeded(),
            }
            self.update(|progress| progress.error = stall.clone().unwrap_or_default())
                .await?;
        }
        Ok(())
    }

    async fn advance(&self, remote: &Remote, progress: SyncProgress) -> Result<()> {
        let copier = || self.copier(remote);
        if progress.requested > progress.finished {
            if (follows_source(&self.rule) || self.rule.prune)
                && !self.check_source(remote, &progress).await?
            {
                return Ok(());
            }
            self.identify_peer(remote, true).await?;
            let (running, ended) = tokio::sync::watch::channel(());
            let run = async {
                let _running = running;
                self.run(copier(), progress).await
            };
            tokio::join!(
                Box::pin(run),
                Box::pin(self.follow_during_run(remote, ended))
            )
            .0
        } else if is_due(&self.rule, &progress, self.cache.now_ms()) {
            self.update(|progress| progress.requested += 1).await
        } else if self.rule.on_events && !progress.conflicts.is_empty() && self.is_recheck_due() {
            self.recheck_conflicts(&copier()).await
        } else if follows_source(&self.rule) {
            self.follow_source(remote, &progress, self.until_run_is_wanted())
                .await
                .map(drop)
        } else if self.rule.on_events {
            self.follow(remote, progress.event_cursor).await.map(drop)
        } else {
            Ok(())
        }
    }

    /// Keeps processing events during a full sync, which may take hours, so that new pushes are not delayed. When the
    /// sync ends, any copy in progress is finished first.
    async fn follow_during_run(
        &self,
        remote: &Remote,
        mut ended: tokio::sync::watch::Receiver<()>,
    ) {
        while self.rule.on_events
            && ended.has_changed().is_ok()
            && let Ok(Some(Stored { body: progress, .. })) = self.progress()
        {
            let followed = if self.rule.is_push {
                self.follow(remote, progress.event_cursor).await
            } else {
                self.follow_source(remote, &progress, ended.changed().map(|_| Ok(())))
                    .await
            };
            // Errors are not reported here, because the full sync will hit the same outage and report it.
            let pause = match followed {
                Ok(Followed::Events) => IDLE_INTERVAL,
                Ok(Followed::Gap) => return,
                Err(_) => RETRY_DURING_RUN,
            };
            drop(tokio::time::timeout(pause, ended.changed()).await);
        }
    }

    /// Returns another destination repository from which the blob can probably be mounted, judging by this cluster's
    /// own metadata.
    fn sibling(&self, pair: &Pair, digest: &Digest) -> Result<Option<RepositoryName>> {
        let there = |name: &RepositoryName| {
            let there = if self.rule.is_push {
                self.pair(name)
                    .ok()
                    .filter(|_| self.wants(name.as_str()))
                    .map(|other| other.to)
            } else {
                (!self.sources_of(name).is_empty()).then(|| name.clone())
            };
            there.filter(|there| *there != pair.to)
        };
        let found = self
            .local
            .look(|view| metadata::query::linked_by(view, digest, |name| there(name).is_some()))?;
        Ok(found.as_ref().and_then(there))
    }

    pub(super) fn connect(&self) -> Result<Remote> {
        let endpoint = self.rule.endpoint.clone().unwrap_or_default();
        let mut remote = self
            .cache
            .connector()
            .connect_stored(&endpoint, &secret_name(&self.name))?;
        remote.is_linearizable = follows_source(&self.rule) || self.rule.prune;
        let remote = remote.in_background().for_sync();
        Ok(if self.rule.is_push {
            remote
        } else {
            remote.only_stored()
        })
    }

    pub(super) fn copier<'a>(&'a self, remote: &'a Remote) -> Copier<'a> {
        let mut copier = if self.rule.is_push {
            Copier::new(&self.local, remote)
        } else {
            let mut copier = Copier::new(remote, &self.local);
            copier.named_source = Some(Box::new(remote.clone().through_caches()));
            copier
        };
        copier.guard = Some(Box::new(Guard {
            worker: self,
            remote,
        }));
        copier.pacer = self.pacer.clone();
        copier.turns = self.blobs.clone();
        copier.sibling = Some(Box::new(|pair, digest| self.sibling(pair, digest)));
        // The platforms were validated when the rule was stored, so parsing cannot fail.
        copier.platforms = oci::Platforms::parse(&self.rule.platforms).unwrap_or_default();
        copier
    }

    /// Returns the rule's progress record. Returns `None` if the rule is paused, or if it was replaced or removed and
    /// this task has not been cancelled yet.
    pub(super) fn progress(&self) -> Result<Option<Stored<SyncProgress>>> {
        self.local.look(|view| {
            let rule = resource::get::<Rules>(view, &self.name)?;
            let is_current = rule.is_some_and(|rule| rule.revision == self.revision);
            Ok(resource::get::<Progress>(view, &self.name)?.filter(|_| is_current))
        })
    }

    /// Applies `change` to the rule's progress record. Retries on conflict, because `clusterctl sync run` writes the
    /// same record.
    pub(super) async fn update(&self, change: impl Fn(&mut SyncProgress)) -> Result<()> {
        while let Some(Stored {
            mut body, revision, ..
        }) = self.progress()?
        {
            change(&mut body);
            if self
                .local
                .propose(resource::put::<Progress>(&self.name, body, Some(revision))?)
                .await?
                .is_ok()
            {
                break;
            }
        }
        Ok(())
    }

    pub(super) fn wants(&self, repository: &str) -> bool {
        rule_scope::wants(&self.rule, repository)
    }

    pub(super) fn wants_tag(&self, tag: &str) -> bool {
        rule_scope::wants_tag(&self.rule, tag)
    }

    pub(super) fn pair(&self, from: &RepositoryName) -> Result<Pair> {
        let to = RepositoryName::parse(&rule_scope::destination(&self.rule, from))?;
        if !self.rule.is_push {
            self.cache.require_pushable(&to)?;
        } else if let Some(reason) =
            confinement(&self.local.look(Topology::load)?, &self.rule, from)
        {
            return Err(ContentError::Denied(reason));
        }
        if to != *from && self.wants(to.as_str()) && self.reads_own_cluster()? {
            return Err(ContentError::Invalid(format!(
                "the source is this cluster, and the rule would copy {to} again without end"
            )));
        }
        Ok(Pair::new(from.clone(), to, !self.rule.no_overwrite))
    }

    pub(super) fn is_named(&self, reference: &Reference) -> bool {
        let tag = reference.tag();
        tag.is_some_and(|tag| rule_scope::names_tag(&self.rule, tag.as_str()))
    }

    /// Returns true if a cached tag has moved to an image that lacks a platform which clients have pulled. Pushing that
    /// image would replace a complete image at the destination.
    fn has_earlier_image(&self, name: &RepositoryName, reference: &Reference) -> Result<bool> {
        let Some(tag) = reference.tag() else {
            return Ok(false);
        };
        self.local.look(|view| {
            Ok(cached::is_cached_tag(view, name, tag)?
                && cached::pullable(view, name, tag)?
                    .is_some_and(|images| images.whole.replaced_by.is_some()))
        })
    }

    /// Copies one tag or manifest. An outer error means an outage, which interrupts the whole sync. An inner error
    /// affects only this reference, and the sync continues.
    pub(super) async fn copy(
        &self,
        copier: &Copier<'_>,
        pair: &Pair,
        reference: &Reference,
    ) -> Result<Result<Copied>> {
        if self.rule.is_push && self.has_earlier_image(&pair.from, reference)? {
            return Ok(Ok(Copied::Uncached));
        } else if self.rule.is_push
            && let Some(reason) = self.block_of(&pair.from, reference)?
        {
            copier.warn(format!("{} {reference} is left out", pair.from), reason);
            return Ok(Ok(Copied::Blocked));
        }
        let mut pair = pair.clone();
        pair.is_named = self.is_named(reference);
        // A cache lists only the signatures that it has stored. If the rule lists this tag by its exact name, look up
        // the tag's signatures individually instead of relying on that list.
        if pair.is_named && !pair.attached.is_empty() && copier.source.is_cache(&pair.from).await? {
            pair.attached = Arc::default();
        }
        let pair = &pair;
        let copy = || async {
            let _turn = self.repositories.take(pair.to.clone()).await;
            match reference {
                Reference::Tag(tag) => {
                    let copied = copier.tag(pair, tag).await?;
                    if copied == Copied::Unchanged && !self.rule.is_push && !copier.only_compares {
                        self.note_selected(&pair.to, tag).await?;
                    }
                    if matches!(copied, Copied::Moved | Copied::Unchanged) && !copier.only_compares
                    {
                        self.set_conflict(&pair.from, tag, None).await?;
                    }
                    Ok(copied)
                }
                Reference::Digest(digest) => {
                    copier.untagged(pair, *digest).await.map(|()| Copied::Moved)
                }
            }
        };
        let copied = self.attempt(copier, pair, copy).await?;
        self.job.succeeded();
        // A cache lacks the platforms that nobody has pulled, and may evict an image during the copy.
        if matches!(copied, Err(ContentError::NotFound(_)))
            && copier.source_of(pair).is_cache(&pair.from).await?
        {
            return Ok(Ok(Copied::Uncached));
        }
        Ok(copied)
    }

    /// Runs `step`, retrying temporary failures a few times. An outer error means an outage; an inner error affects
    /// only this step.
    pub(super) async fn attempt<T, F: Future<Output = Result<T>>>(
        &self,
        copier: &Copier<'_>,
        pair: &Pair,
        step: impl Fn() -> F,
    ) -> Result<Result<T>> {
        let mut attempt = 1;
        loop {
            let outcome = step().await;
            match outcome {
                Err(error @ ContentError::RateLimited(_)) => return Err(error),
                Err(error) if error.is_retryable() => {
                    // Test for an outage by requesting an unrelated digest, because a healthy registry may return 500
                    // for a single broken tag.
                    let absent = &Reference::Digest(Digest::of(Algorithm::Sha256, b""));
                    let probes = [
                        copier.source.resolve(&pair.from, absent).await,
                        copier.destination.resolve(&pair.to, absent).await,
                    ];
                    if probes
                        .iter()
                        .any(|probe| probe.as_ref().is_err_and(ContentError::is_retryable))
                    {
                        return Err(error);
                    } else if attempt == ATTEMPTS {
                        return Ok(Err(error));
                    }
                }
                outcome => return Ok(outcome),
            }
            tokio::time::sleep(RETRY_FIRST * attempt).await;
            attempt += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_following_rule_repeats_its_run_only_for_skipped_images() {
        let (mut rule, mut progress) = (
            SyncRule {
                on_events: true,
                ..SyncRule::default()
            },
            SyncProgress::default(),
        );
        assert!(!is_due(&rule, &progress, u64::MAX));
        progress.event_failures.push("a:v1: refused".to_owned());
        assert!(!is_due(&rule, &progress, 59_999) && is_due(&rule, &progress, 60_000));
        rule.is_push = true;
        assert!(!is_due(&rule, &progress, 60_000));
        rule.interval_ms = 60_000;
        assert!(is_due(&rule, &progress, 60_000));
    }
}
