//! Pushes what the event table says has changed.

use metadata::event::{self, Event};
use metadata::query;
use oci::{Digest, Reference, Tag};

use super::FAILURES_LISTED;
use super::worker::{Worker, failure};
use crate::copy::Copier;
use crate::{MirrorError, Result};

const BATCH_EVENTS: usize = 50;
const ACTIONS: [&str; 4] = [
    "manifest.push",
    "manifest.restore",
    "tag.set",
    "tag.restore",
];

impl Worker {
    pub(super) async fn follow<'a>(
        &self,
        copier: impl Fn() -> Copier<'a>,
        cursor: u64,
    ) -> Result<()> {
        let is_wanted = |event: &Event| {
            ACTIONS.contains(&event.action.as_str())
                && event::repository(event).is_some_and(|name| self.wants(name.as_str()))
        };
        let (chain, batch) = self.local.look(|view| {
            Ok((
                event::chain(view)?,
                event::after(view, cursor, BATCH_EVENTS, is_wanted)?,
            ))
        })?;
        if cursor < chain.removed || cursor > chain.last {
            // Retention or a restore took the events; a full run makes up for them.
            return self
                .update(|progress| {
                    (progress.requested, progress.event_cursor) =
                        (progress.requested + 1, chain.last)
                })
                .await;
        } else if batch.cursor == cursor {
            return Ok(());
        }
        let (copier, mut failures) = (copier(), Vec::new());
        for event in &batch.events {
            failures.extend(self.handle(&copier, event).await?);
        }
        self.update(|progress| {
            progress.event_cursor = batch.cursor;
            progress.error.clear();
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
        // Each with the manifest that must be there for it to be wanted.
        let mut references: Vec<(Reference, Option<Digest>)> = Vec::new();
        for tag in event.tags.iter().flat_map(|tag| Tag::parse(tag)) {
            match tag.attachment().filter(|(_, suffix)| !suffix.is_empty()) {
                _ if self.wants_tag(tag.as_str()) => references.push((Reference::Tag(tag), None)),
                Some((subject, _)) => references.push((Reference::Tag(tag), Some(subject))),
                None => {}
            }
        }
        if let Ok(digest) = Digest::parse(&event.digest) {
            let subject = self
                .local
                .look(|view| query::manifest(view, &name, &digest))?
                .and_then(|manifest| manifest.subject);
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
                && copier.source.resolve(&name, &reference).await.is_ok()
            {
                tracing::warn!(rule = self.name, repository = %name, %reference, %error, "failed to sync an image");
                let separator = if reference.tag().is_some() { ':' } else { '@' };
                failures.push(failure(&format!("{name}{separator}{reference}"), &error));
            }
        }
        Ok(failures)
    }
}
