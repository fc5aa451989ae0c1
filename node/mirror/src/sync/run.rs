//! A full run: every matching tag, in order.

use std::time::{Duration, Instant};

use metadata::policy::attachment;
use oci::{Reference, RepositoryName};
use proto::resource::{SyncProgress, SyncRun};
use runtime::Clock;

use super::worker::Worker;
use crate::copy::Copier;
use crate::{MirrorError, Result};

/// The next leader repeats at most this much checking.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);
const FAILURES_LISTED: usize = 20;

/// Notes a failure that another attempt would not change, and returns any other.
fn tolerate<T>(run: &mut SyncRun, what: &str, outcome: Result<T>) -> Result<Option<T>> {
    match outcome {
        Err(error) if !error.is_retryable() => {
            fail(run, what, &error);
            Ok(None)
        }
        outcome => outcome.map(Some),
    }
}

fn fail(run: &mut SyncRun, what: &str, error: &MirrorError) {
    tracing::warn!(what, %error, "failed to sync an image");
    run.failed_tags += 1;
    if run.failures.len() < FAILURES_LISTED {
        run.failures
            .push(format!("{what}: {:.500}", error.to_string()));
    }
}

impl Worker {
    pub(super) async fn run(&self, copier: &Copier<'_>, progress: SyncProgress) -> Result<()> {
        let mut run = progress.current.unwrap_or(SyncRun {
            number: progress.requested,
            started_unix_ms: Clock::system().unix_ms(),
            ..SyncRun::default()
        });
        let outcome = self.repositories(copier, &mut run).await;
        run.copied_bytes += copier.take_bytes();
        if outcome.is_err() {
            return self
                .update(|progress| progress.current = Some(run.clone()))
                .await
                .and(outcome);
        }
        run.finished_unix_ms = Clock::system().unix_ms();
        self.update(|progress| {
            (progress.finished, progress.current, progress.last) =
                (run.number, None, Some(run.clone()));
            progress.error.clear();
        })
        .await
    }

    async fn repositories(&self, copier: &Copier<'_>, run: &mut SyncRun) -> Result<()> {
        // Hosted registries have no catalog, so it is read only for patterns.
        let mut names: Vec<_> = self
            .rule
            .repositories
            .iter()
            .flat_map(|text| RepositoryName::parse(text))
            .collect();
        if names.len() < self.rule.repositories.len() {
            names.extend(
                tolerate(run, "the catalog", copier.source.repositories().await)?
                    .into_iter()
                    .flatten(),
            );
        }
        names.retain(|name| self.wants(name) && name.as_str() >= run.repository.as_str());
        names.sort();
        names.dedup();
        let mut saved = None;
        for name in names {
            if name.as_str() != run.repository {
                (run.repository, run.tag) = (name.to_string(), String::new());
            }
            self.repository(copier, &name, run, &mut saved).await?;
        }
        Ok(())
    }

    async fn repository(
        &self,
        copier: &Copier<'_>,
        name: &RepositoryName,
        run: &mut SyncRun,
        saved: &mut Option<Instant>,
    ) -> Result<()> {
        let listed = match copier.source.tags(name).await {
            // Docker's registry lists no tags of a repository that never had one.
            Err(MirrorError::NotFound(_))
                if !self.rule.repositories.contains(&name.to_string()) =>
            {
                return Ok(());
            }
            listed => listed,
        };
        let pair = listed.and_then(|mut tags| {
            tags.sort();
            self.pair(name, Some(tags))
        });
        let Some(pair) = tolerate(run, name.as_str(), pair)? else {
            return Ok(());
        };
        for tag in pair.tags.iter().flatten() {
            // The referrers that a fallback tag lists travel with their subject.
            let is_fallback = attachment(tag).is_some_and(|(_, suffix)| suffix.is_empty());
            if tag.as_str() <= run.tag.as_str() || is_fallback || !self.wants_tag(tag) {
                continue;
            }
            if saved.is_none_or(|saved| saved.elapsed() >= SAVE_INTERVAL) {
                run.copied_bytes += copier.take_bytes();
                self.update(|progress| {
                    (progress.current, progress.error) = (Some(run.clone()), String::new())
                })
                .await?;
                *saved = Some(Instant::now());
            }
            match self
                .copy(copier, &pair, &Reference::Tag(tag.clone()))
                .await?
            {
                Ok(true) => run.copied_tags += 1,
                Ok(false) => run.unchanged_tags += 1,
                Err(error) => fail(run, &format!("{name}:{tag}"), &error),
            }
            run.tag = tag.to_string();
        }
        Ok(())
    }
}
