//! Records and reports the tags that a sync rule leaves alone, because somebody has changed them at the destination.

use std::time::Duration;

use metadata::view::{MetadataView, ViewError};
use metadata::{query, resource};
use oci::{Reference, RepositoryName, Tag};
use proto::resource::SyncConflict;
use runtime::Age as _;

use super::worker::Worker;
use super::{FAILURES_LISTED, Progress, Rules};
use crate::copy::Copier;
use crate::rule_scope;
use registry::content::{ContentError, Result, optional};

/// How often a rule that runs on events checks whether its conflicts were settled.
const RECHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Returns one warning for each conflict that nobody has settled yet.
pub fn conflict_warnings(view: &dyn MetadataView) -> std::result::Result<Vec<String>, ViewError> {
    let mut warnings = Vec::new();
    for stored in resource::list::<Rules>(view, "", None, usize::MAX)? {
        let (name, rule) = (&stored.name, &stored.body);
        let progress = resource::get::<Progress>(view, name)?;
        for conflict in progress.iter().flat_map(|one| &one.body.conflicts) {
            let Some((from, tag)) = image_of(conflict).filter(|_| !conflict.is_settled) else {
                continue;
            };
            let (source, destination) = (&conflict.source_digest, &conflict.destination_digest);
            let (own, here, there) = if rule.is_push {
                (from.to_string(), source, destination)
            } else {
                (rule_scope::destination(rule, &from), destination, source)
            };
            let Ok(own) = RepositoryName::parse(&own) else {
                continue;
            };
            if query::tag(view, &own, &tag)?.is_some_and(|now| now.digest.to_string() == *here) {
                warnings.push(format!(
                    "sync:{name} has stopped copying {own}:{tag}, because somebody has changed the tag at the destination: \
                     it is {here} here and {there} at {}. Push the right image under that tag, so that both have it",
rule.endpoint.clone().unwrap_or_default().url
                ));
            }
        }
    }
    Ok(warnings)
}

fn image_of(conflict: &SyncConflict) -> Option<(RepositoryName, Tag)> {
    let repository = RepositoryName::parse(&conflict.repository).ok()?;
    Some((repository, Tag::parse(&conflict.tag).ok()?))
}

fn concerns(conflict: &SyncConflict, from: &RepositoryName, tag: &Tag) -> bool {
    conflict.repository == from.as_str() && conflict.tag == tag.as_str()
}

impl Worker {
    fn conflicts(&self) -> Result<Vec<SyncConflict>> {
        Ok(self
            .progress()?
            .map_or(Vec::new(), |stored| stored.body.conflicts))
    }

    /// Replaces or removes the tag's conflict record. Writes nothing if that would not change the rule's progress.
    pub(super) async fn set_conflict(
        &self,
        from: &RepositoryName,
        tag: &Tag,
        record: Option<SyncConflict>,
    ) -> Result<()> {
        let conflicts = self.conflicts()?;
        let known = conflicts.iter().find(|one| concerns(one, from, tag));
        if known == record.as_ref() || (known.is_none() && conflicts.len() >= FAILURES_LISTED) {
            return Ok(());
        }
        self.update(|progress| {
            progress.conflicts.retain(|one| !concerns(one, from, tag));
            progress.conflicts.extend(record.clone());
        })
        .await
    }

    /// Copies each conflicting tag again if it has changed on either cluster. The tags must be polled, because no event
    /// announces a change at the destination.
    pub(super) async fn recheck_conflicts(&self, copier: &Copier<'_>) -> Result<()> {
        for conflict in self.conflicts()? {
            let Some((from, tag)) = image_of(&conflict) else {
                continue;
            };
            let pair = self.pair(&from).ok();
            let pair = pair.filter(|_| self.wants(from.as_str()) && self.wants_tag(tag.as_str()));
            let (reference, mut digests) = (Reference::Tag(tag.clone()), None);
            if let Some(pair) = &pair {
                let source = copier.source.resolve(&pair.from, &reference).await;
                let destination = copier.destination.current(&pair.to, &reference).await;
                // A scan or signature rule on either cluster may refuse the tag. Its conflict then stays as it is.
                if [source.as_ref().err(), destination.as_ref().err()]
                    .into_iter()
                    .any(|error| matches!(error, Some(ContentError::Denied(_))))
                {
                    continue;
                }
                digests = optional(source)?.zip(destination?);
            }
            match pair.zip(digests) {
                Some((_, (source, destination)))
                    if source.to_string() == conflict.source_digest
                        && destination.to_string() == conflict.destination_digest => {}
                Some((pair, _)) => drop(self.copy(copier, &pair, &reference).await?),
                None => self.set_conflict(&from, &tag, None).await?,
            }
        }
        Ok(())
    }

    /// Returns true at most once in each [`RECHECK_INTERVAL`].
    pub(super) fn is_recheck_due(&self) -> bool {
        let mut last = self.rechecked_at.lock();
        let is_due = last.is_none_or(|at| at.age() >= RECHECK_INTERVAL);
        if is_due {
            *last = Some(runtime::now());
        }
        is_due
    }
}
