//! Incremental sync, which copies or prunes only the images named in events.

use std::time::Duration;

use metadata::event::{self, Event};
use oci::{Digest, Reference, Tag};

use super::FAILURES_LISTED;
use super::prune::DELETES;
use super::worker::{Worker, failure};
use crate::copy::{Copier, Pair};
use crate::remote::Remote;
use registry::content::{ContentError, Result, optional};

pub(super) const BATCH_EVENTS: usize = 50;
/// How long a copy must run before it is shown in the rule's progress. Each progress update costs a Raft log entry.
const SHOWN_AFTER: Duration = Duration::from_secs(1);
const ACTIONS: [&str; 4] = [
    "manifest.push",
    "manifest.restore",
    "tag.set",
    "tag.restore",
];

pub(super) enum Followed {
    Events,
    /// Some events are missing, so a full sync was requested.
    Gap,
}

impl Worker {
    pub(super) async fn follow(&self, remote: &Remote, cursor: u64) -> Result<Followed> {
        let is_unblock = |event: &Event| event.action == "block.delete";
        let is_wanted = |event: &Event| self.concerns(event, &ACTIONS) || is_unblock(event);
        let (chain, batch) = self.local.look(|view| {
            Ok((
                event::chain(view)?,
                event::after(view, cursor, BATCH_EVENTS, is_wanted)?,
            ))
        })?;
        if cursor < chain.removed
            || cursor > chain.last
            || batch.omits_tags
            || batch.events.iter().any(is_unblock)
        {
            // Events can be missing because they expired, or after a restore or a large import. Request a full sync to
            // cover them, and to send the images that a lifted block has held back.
            return self
                .update(|progress| {
                    (progress.requested, progress.event_cursor) =
                        (progress.requested + 1, chain.last)
                })
                .await
                .map(|()| Followed::Gap);
        } else if batch.cursor != cursor {
            self.handle_all(remote, &batch.events, batch.cursor).await?;
        }
        Ok(Followed::Events)
    }

    fn concerns(&self, event: &Event, actions: &[&str]) -> bool {
        actions.contains(&event.action.as_str())
            && event::repository(event).is_some_and(|name| self.wants(name.as_str()))
    }

    /// Syncs the images named in `events` and saves `cursor`. The order of the events does not matter, because each
    /// image's current state is read from the source.
    pub(super) async fn handle_all(
        &self,
        remote: &Remote,
        events: &[Event],
        cursor: u64,
    ) -> Result<()> {
        let (copier, mut failures) = (&self.copier(remote), Vec::new());
        let mut handled = Vec::new();
        if !events.is_empty() {
            self.identify_peer(remote, false).await?;
        }
        for event in events {
            if self.concerns(event, &ACTIONS) || (self.rule.prune && self.concerns(event, &DELETES))
            {
                // Remember these tags, so that their earlier failures are cleared below. New failures are added
                // afterwards.
                handled.extend(
                    event
                        .tags
                        .iter()
                        .map(|tag| format!("{}:{tag}: ", event.target)),
                );
                let mut handling = Box::pin(self.handle(copier, event));
                failures.extend(
                    match tokio::time::timeout(SHOWN_AFTER, &mut handling).await {
                        Ok(outcome) => outcome?,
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
        // Events are handled only once, so they must wait until the login works again.
        if !failures.is_empty() {
            remote.require_login()?;
        }
        self.update(|progress| {
            progress.event_cursor = cursor;
            progress.error.clear();
            progress.event_repository.clear();
            let is_outdated =
                |line: &mut String| handled.iter().any(|start| line.starts_with(start));
            progress
                .event_failures
                .retain_mut(|line| !is_outdated(line));
            if let Some(last) = &mut progress.last {
                let outdated = last.failures.extract_if(.., is_outdated).count();
                last.failed_tags = last.failed_tags.saturating_sub(outdated as u64);
            }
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

    /// Syncs the change that one event describes. Returns a message for each permanent failure.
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

    /// Returns the tags to copy again after the source has stored an untagged manifest. A cache stores a platform's
    /// manifest after the tagged index, so that manifest's event carries no tag.
    async fn tags_completed_by(
        &self,
        copier: &Copier<'_>,
        pair: &Pair,
        manifest: Digest,
    ) -> Result<Vec<Tag>> {
        if !copier.source.is_cache(&pair.from).await? {
            return Ok(Vec::new());
        }
        // Check whether the destination has the manifest. An earlier event from the same pull has usually caused it to
        // be copied already.
        let copied = copier
            .destination
            .current(&pair.to, &Reference::Digest(manifest))
            .await;
        if let Ok(Some(_)) = copied {
            return Ok(Vec::new());
        }
        let mut tags = match copier.source.tags(&pair.from).await {
            Err(error) if !error.is_retryable() => Vec::new(),
            listed => listed?,
        };
        tags.retain(|tag| tag.attachment().is_none() && self.wants_tag(tag.as_str()));
        Ok(tags)
    }

    async fn follow_push(
        &self,
        copier: &Copier<'_>,
        pair: Pair,
        event: &Event,
    ) -> Result<Vec<String>> {
        let name = pair.from.clone();
        // Collect the references to copy. A signature or referrer is paired with its subject, and is copied only if the
        // destination has that subject.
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
            if subject.is_none() && event.tags.is_empty() {
                let tags = self.tags_completed_by(copier, &pair, digest).await?;
                references.extend(tags.into_iter().map(|tag| (Reference::Tag(tag), None)));
            }
        }
        let mut failures = Vec::new();
        for (reference, subject) in references {
            if let Some(subject) = subject {
                match copier
                    .destination
                    .resolve(&pair.to, &Reference::Digest(subject))
                    .await
                {
                    Err(ContentError::NotFound(_)) => continue,
                    Err(error) if error.is_retryable() => return Err(error),
                    _ => {}
                }
            }
            if let Err(error) = self.copy(copier, &pair, &reference).await?
                // Do not report a failure if the source has deleted the image since the event.
                && !matches!(copier.source.manifest(&name, &reference).await, Err(ContentError::NotFound(_)))
            {
                tracing::warn!(rule = self.name, repository = %name, %reference, %error, "failed to sync an image");
                let separator = if reference.tag().is_some() { ':' } else { '@' };
                failures.push(failure(&format!("{name}{separator}{reference}"), &error));
            }
        }
        Ok(failures)
    }
}
