//! Copies what events say has changed.

use std::time::Duration;

use metadata::event::{self, Event};
use oci::{Digest, Reference, Tag};

use super::FAILURES_LISTED;
use super::prune::DELETES;
use super::worker::{Worker, failure};
use crate::copy::{Copier, Pair};
use crate::{MirrorError, Result, optional};

pub(super) const BATCH_EVENTS: usize = 50;
/// Shorter copies are not worth a log entry.
const SHOWN_AFTER: Duration = Duration::from_secs(1);
const ACTIONS: [&str; 4] = [
    "manifest.push",
    "manifest.restore",
    "tag.set",
    "tag.restore",
];

pub(super) enum Followed {
    Events,
    /// Some are missing, and a full run was requested.
    Gap,
}

impl Worker {
    pub(super) async fn follow<'a>(
        &self,
        copier: impl Fn() -> Copier<'a>,
        cursor: u64,
    ) -> Result<Followed> {
        let is_wanted = |event: &Event| self.concerns(event, &ACTIONS);
        let (chain, batch) = self.local.look(|view| {
            Ok((
                event::chain(view)?,
                event::after(view, cursor, BATCH_EVENTS, is_wanted)?,
            ))
        })?;
        if cursor < chain.removed || cursor > chain.last || batch.omits_tags {
            // Events are missing, after retention, a restore or a large import; a full run makes up for them.
            return self
                .update(|progress| {
                    (progress.requested, progress.event_cursor) =
                        (progress.requested + 1, chain.last)
                })
                .await
                .map(|()| Followed::Gap);
        } else if batch.cursor != cursor {
            self.handle_all(&copier(), &batch.events, batch.cursor)
                .await?;
        }
        Ok(Followed::Events)
    }

    fn concerns(&self, event: &Event, actions: &[&str]) -> bool {
        actions.contains(&event.action.as_str())
            && event::repository(event).is_some_and(|name| self.wants(name.as_str()))
    }

    /// An event only says where to look, so their order does not matter.
    pub(super) async fn handle_all(
        &self,
        copier: &Copier<'_>,
        events: &[Event],
        cursor: u64,
    ) -> Result<()> {
        let mut failures = Vec::new();
        for event in events {
            if self.concerns(event, &ACTIONS) || (self.rule.prune && self.concerns(event, &DELETES))
            {
                let mut handling = Box::pin(self.handle(copier, event));
                failures.extend(
                    match tokio::time::timeout(SHOWN_AFTER, &mut handling).await {
                        Ok(handled) => handled?,
                        Err(_) => {
                            tokio::join!(
                                handling,
                                self.update(
                                    |progress| progress.event_repository = event.target.clone()
                                )
                            )
                            .0?
                        }
                    },
                );
            }
        }
        self.update(|progress| {
            progress.event_cursor = cursor;
            progress.error.clear();
            progress.event_repository.clear();
            for failure in &failures {
                if progress.event_failures.len() < FAILURES_LISTED
                    && !progress.event_failures.contains(failure)
                {
                    progress.event_failures.push(failure.clone());
                }
            }
        })
        .await
    }

    /// Returns what went wrong for good.
    async fn handle(&self, copier: &Copier<'_>, event: &Event) -> Result<Vec<String>> {
        let Some(name) = event::repository(event) else {
            return Ok(Vec::new());
        };
        let pair = match self.pair(&name) {
            Ok(pair) => pair,
            Err(error) => return Ok(vec![failure(name.as_str(), &error)]),
        };
        if DELETES.contains(&event.action.as_str()) {
            let deleted = self
                .attempt(copier, &pair, || {
                    self.follow_delete(copier, pair.to.clone(), event)
                })
                .await?;
            return Ok(Vec::from_iter(
                deleted.err().map(|error| failure(name.as_str(), &error)),
            ));
        }
        self.follow_push(copier, pair, event).await
    }

    async fn follow_push(
        &self,
        copier: &Copier<'_>,
        pair: Pair,
        event: &Event,
    ) -> Result<Vec<String>> {
        let name = pair.from.clone();
        // Each with the manifest that must be there for it to be wanted.
        let mut references: Vec<(Reference, Option<Digest>)> = Vec::new();
        for tag in event.tags.iter().flat_map(|tag| Tag::parse(tag)) {
            match tag.attachment().filter(|(_, suffix)| !suffix.is_empty()) {
                _ if self.wants_tag(tag.as_str()) => references.push((Reference::Tag(tag), None)),
                Some((subject, _)) => references.push((Reference::Tag(tag), Some(subject))),
                None => {}
            }
        }
        if let Ok(digest) = Digest::parse(&event.digest)
            && event.action.starts_with("manifest.")
        {
            let read = || async {
                copier
                    .source
                    .manifest(&name, &Reference::Digest(digest))
                    .await?
                    .parse()
            };
            let subject = match optional(self.attempt(copier, &pair, read).await?) {
                Err(error) if event.tags.is_empty() => {
                    return Ok(vec![failure(&format!("{name}@{digest}"), &error)]);
                }
                manifest => manifest
                    .ok()
                    .flatten()
                    .and_then(|manifest| Some(manifest.subject()?.digest)),
            };
            references.extend(subject.map(|subject| (Reference::Digest(digest), Some(subject))));
        }
        let mut failures = Vec::new();
        for (reference, subject) in references {
            if let Some(subject) = subject {
                match copier
                    .destination
                    .resolve(&pair.to, &Reference::Digest(subject))
                    .await
                {
                    Err(MirrorError::NotFound(_)) => continue,
                    Err(error) if error.is_retryable() => return Err(error),
                    _ => {}
                }
            }
            if let Err(error) = self.copy(copier, &pair, &reference).await?
                // Otherwise it was deleted since.
                && !matches!(copier.source.manifest(&name, &reference).await, Err(MirrorError::NotFound(_)))
            {
                tracing::warn!(rule = self.name, repository = %name, %reference, %error, "failed to sync an image");
                let separator = if reference.tag().is_some() { ':' } else { '@' };
                failures.push(failure(&format!("{name}{separator}{reference}"), &error));
            }
        }
        Ok(failures)
    }
}
