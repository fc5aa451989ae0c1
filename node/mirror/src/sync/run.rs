//! A full run of a sync rule, which copies every matching tag in a fixed order.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use oci::{Reference, RepositoryName, Tag, glob_matches};
use proto::resource::{SyncProgress, SyncRun};
use runtime::Age as _;

use super::FAILURES_LISTED;
use super::worker::{Worker, failure};
use crate::copy::{Copied, Copier, WARNINGS_MAX};
use crate::rule_scope;
use registry::content::{ContentError, Result};

/// How often a run saves its progress. After a failover, the new leader repeats only the work done since the last save.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// How often a push rule checks the blobs of the manifests that the destination has. Each blob costs a request.
const BLOB_CHECK_INTERVAL_MS: u64 = 7 * 24 * 3_600_000;

/// Records a permanent error in `run` and returns `None`, so that the run continues. Retryable errors are returned to
/// the caller.
pub(super) fn tolerate<T>(run: &mut SyncRun, what: &str, outcome: Result<T>) -> Result<Option<T>> {
    match outcome {
        Err(error) if !error.is_retryable() => {
            fail(run, what, &error);
            Ok(None)
        }
        outcome => outcome.map(Some),
    }
}

pub(super) fn fail(run: &mut SyncRun, what: &str, error: &ContentError) {
    let failure = failure(what, error);
    // Skip duplicates, because a resumed run can encounter the same failure again.
    if !run.failures.contains(&failure) {
        tracing::warn!(what, %error, "failed to sync an image");
        run.failed_tags += 1;
        run.failures
            .extend((run.failures.len() < FAILURES_LISTED).then_some(failure));
    }
}

/// Reports a pattern of the rule that matches nothing. This fails `sync verify`, because users end a migration on its result.
fn unmatched_pattern(copier: &Copier<'_>, run: &mut SyncRun, pattern: String, reason: &str) {
    if copier.only_compares {
        fail(run, &pattern, &ContentError::Invalid(reason.to_owned()));
    } else {
        copier.warn(pattern, reason);
    }
}

fn collect(copier: &Copier<'_>, run: &mut SyncRun) {
    run.copied_bytes += copier.take_bytes();
    run.warnings.extend(copier.warnings());
    run.warnings.sort();
    run.warnings.dedup();
    run.warnings.truncate(WARNINGS_MAX);
}

impl Worker {
    pub(super) async fn run(&self, mut copier: Copier<'_>, progress: SyncProgress) -> Result<()> {
        // When the run ends, clear only the event failures that exist now. Later failures may concern tags that the run
        // has already processed.
        let covered = progress.event_failures;
        let is_resumed = progress.current.is_some();
        let mut run = progress.current.unwrap_or(SyncRun {
            number: progress.requested,
            started_unix_ms: self.cache.now_ms(),
            ..SyncRun::default()
        });
        // Checking a blob in this cluster costs no request, so a pull rule always does it.
        let checked_ago_ms = run.started_unix_ms.abs_diff(progress.blobs_checked_unix_ms);
        copier.trusts_manifests =
            self.rule.is_push && (1..BLOB_CHECK_INTERVAL_MS).contains(&checked_ago_ms);
        // The check is recorded at its start, so that `verify` can ask for another one while it runs.
        if self.rule.is_push && !copier.trusts_manifests && !is_resumed {
            self.update(|progress| {
                (progress.current, progress.blobs_checked_unix_ms) =
                    (Some(run.clone()), run.started_unix_ms);
            })
            .await?;
        }
        copier.trusts_tag_lists = !self.rule.is_push && !progress.peer_fingerprint.is_empty();
        let outcome = self.repositories(&copier, &mut run).await;
        collect(&copier, &mut run);
        if outcome.is_err() {
            return self
                .update(|progress| progress.current = Some(run.clone()))
                .await
                .and(outcome);
        }
        run.finished_unix_ms = self.cache.now_ms();
        self.update(|progress| {
            (progress.finished, progress.current, progress.last) =
                (run.number, None, Some(run.clone()));
            progress.error.clear();
            progress
                .event_failures
                .retain(|failure| !covered.contains(failure));
            progress.event_repository.clear();
            // A failure may have kept this run from repairing a blob.
            if !copier.trusts_manifests && run.failed_tags > 0 {
                progress.blobs_checked_unix_ms = 0;
            }
            if run.failed_tags == 0 {
                (progress.dismissed, progress.dismissed_unnamed) = (Vec::new(), 0);
            }
        })
        .await
    }

    /// Compares source and destination without copying anything. If they differ, the next run checks every blob. Fails
    /// if either registry is unavailable.
    pub(super) async fn verify(&self) -> Result<SyncRun> {
        let (remote, mut run) = (self.connect()?, SyncRun::default());
        let mut copier = self.copier(&remote);
        (copier.only_compares, run.started_unix_ms) = (true, self.cache.now_ms());
        self.repositories(&copier, &mut run).await?;
        collect(&copier, &mut run);
        run.finished_unix_ms = self.cache.now_ms();
        if self.rule.is_push
            && run.failed_tags > 0
            && let Err(error) = self
                .update(|progress| progress.blobs_checked_unix_ms = 0)
                .await
        {
            run.warnings.push(format!(
                "the next run may not repair blobs, so verify again: {error}"
            ));
        }
        Ok(run)
    }

    async fn repositories(&self, copier: &Copier<'_>, run: &mut SyncRun) -> Result<()> {
        // Read the catalog only if the rule has wildcard patterns, because hosted registries often do not provide one.
        let (patterns, mut names): (Vec<_>, Vec<_>) = self
            .rule
            .repositories
            .iter()
            .cloned()
            .partition(|text| text.contains('*'));
        if !patterns.is_empty()
            && let Some(catalog) = tolerate(run, "the catalog", copier.source.names(None).await)?
        {
            for pattern in patterns
                .iter()
                .filter(|pattern| !catalog.iter().any(|name| glob_matches(pattern, name)))
            {
                unmatched_pattern(
                    copier,
                    run,
                    pattern.clone(),
                    "it matches no repository in the source's catalog",
                );
            }
            names.extend(catalog);
        }
        names.retain(|name| self.wants(name) && *name >= run.repository);
        names.sort();
        names.dedup();
        let mut saved = None;
        // Warn about unmatched tag patterns only in a fresh run, because a resumed run does not see every tag.
        let is_whole = run.repository.is_empty();
        let mut unmatched = Vec::from_iter(self.rule.tags.iter().filter(|_| is_whole));
        for name in names {
            if name != run.repository {
                (run.repository, run.tag, run.tag_unix_ms) = (name.clone(), String::new(), 0);
            }
            if let Some(name) = tolerate(
                run,
                &name,
                RepositoryName::parse(&name).map_err(ContentError::from),
            )? {
                self.repository(copier, &name, run, &mut saved, &mut unmatched)
                    .await?;
            }
        }
        for pattern in unmatched {
            unmatched_pattern(
                copier,
                run,
                format!("the tag {pattern}"),
                "it is in none of the rule's repositories",
            );
        }
        if self.rule.prune {
            self.prune(copier, run).await?;
        }
        if !copier.only_compares {
            self.recheck_conflicts(copier).await?;
        }
        Ok(())
    }

    /// Lists the tags of a repository at the source. If the source is a cache, the list contains the tags that the
    /// cache has stored. It also contains any tag of the cache's upstream that the rule lists by its exact name.
    pub(super) async fn source_tags(
        &self,
        copier: &Copier<'_>,
        name: &RepositoryName,
    ) -> Result<Vec<String>> {
        let mut tags = copier.source.names(Some(name)).await?;
        let is_named = |tag: &String| rule_scope::names_tag(&self.rule, tag);
        if let Some(through_cache) = &copier.named_source
            && self.rule.tags.iter().any(|tag| !tag.contains('*'))
            && copier.source.is_cache(name).await?
        {
            tags.retain(|tag| !is_named(tag));
            let all = through_cache.names(Some(name)).await?;
            tags.extend(all.into_iter().filter(is_named));
        }
        Ok(tags)
    }

    /// Returns the tags in copy order, each with its timestamp. A push rule sends the oldest tags first, because the
    /// remote registry dates each tag by its arrival.
    async fn in_order(
        &self,
        name: &RepositoryName,
        tags: Vec<String>,
    ) -> Result<Vec<(u64, String)>> {
        let is_dated = self.rule.is_push;
        let name = name.clone();
        let time = move |view: &dyn metadata::view::MetadataView, tag: &str| match Tag::parse(tag)
            .ok()
            .filter(|_| is_dated)
        {
            Some(tag) => registry::content::unix_ms(view, &name, &tag),
            None => Ok::<_, metadata::view::ViewError>(0),
        };
        let mut dated: Vec<_> = self
            .local
            .scan(move |view| {
                tags.into_iter()
                    .map(|tag| Ok((time(view, &tag)?, tag)))
                    .collect()
            })
            .await?;
        dated.sort();
        dated.dedup();
        Ok(dated)
    }

    async fn repository(
        &self,
        copier: &Copier<'_>,
        name: &RepositoryName,
        run: &mut SyncRun,
        saved: &mut Option<Instant>,
        unmatched: &mut Vec<&String>,
    ) -> Result<()> {
        let listed = match self.source_tags(copier, name).await {
            // Docker's registry returns 404 for the tag list of a repository that never had a tag.
            Err(ContentError::NotFound(_))
                if !self.rule.repositories.contains(&name.to_string()) =>
            {
                return Ok(());
            }
            listed => listed.and_then(|tags| Ok((self.pair(name)?, tags))),
        };
        let Some((mut pair, mut tags)) = tolerate(run, name.as_str(), listed)? else {
            return Ok(());
        };
        pair.attached = attached(&tags).into();
        tags.retain(|tag| self.wants_tag(tag));
        unmatched.retain(|pattern| !tags.iter().any(|tag| glob_matches(pattern, tag)));
        if tags.is_empty() && self.rule.repositories.contains(&name.to_string()) {
            copier.warn(name.to_string(), "it has none of the rule's tags");
        }
        for (unix_ms, text) in self.in_order(name, tags).await? {
            if (unix_ms, &text) <= (run.tag_unix_ms, &run.tag) {
                continue;
            }
            if !copier.only_compares && saved.is_none_or(|saved| saved.age() >= SAVE_INTERVAL) {
                collect(copier, run);
                self.update(|progress| {
                    (progress.current, progress.error) = (Some(run.clone()), String::new())
                })
                .await?;
                *saved = Some(runtime::now());
            }
            let copied = match Tag::parse(&text) {
                Ok(tag) => self.copy(copier, &pair, &Reference::Tag(tag)).await?,
                Err(error) => Err(error.into()),
            };
            match copied {
                Ok(Copied::Moved) => run.copied_tags += 1,
                Ok(Copied::Unchanged | Copied::Ahead) => run.unchanged_tags += 1,
                Ok(Copied::Conflict) => run.conflicting_tags += 1,
                Ok(Copied::Blocked | Copied::Fallback | Copied::Uncached) => {}
                Err(error) => fail(run, &format!("{name}:{text}"), &error),
            }
            (run.tag_unix_ms, run.tag) = (unix_ms, text);
        }
        Ok(())
    }
}

fn attached(tags: &[String]) -> HashMap<oci::Digest, Vec<Tag>> {
    let mut attached = HashMap::<_, Vec<_>>::new();
    for tag in tags.iter().flat_map(|tag| Tag::parse(tag)) {
        if let Some((subject, _)) = tag.attachment().filter(|(_, suffix)| !suffix.is_empty()) {
            attached.entry(subject).or_default().push(tag);
        }
    }
    attached
}
