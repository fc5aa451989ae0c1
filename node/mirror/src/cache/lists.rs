//! Lists tags and referrers by querying the upstream, because the cache holds only some of them.

use std::collections::BTreeSet;
use std::time::Duration;

use metadata::query;
use oci::{Descriptor, Digest, Tag};

use super::names::is_imported_tag;
use super::{Cache, Place, Target};
use crate::Result;
use crate::store::Source as _;

/// How long to wait for the upstream's list before falling back to the cached entries.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Awaits a request to the upstream. Returns `None` if the upstream is down, too slow or rate limiting this cluster.
async fn unless_down<T>(list: impl Future<Output = Result<T>>) -> Result<Option<T>> {
    match tokio::time::timeout(TIMEOUT, list).await {
        Ok(Err(error)) if !error.is_retryable() => Err(error),
        outcome => Ok(outcome.ok().and_then(Result::ok)),
    }
}

impl Cache {
    /// Returns the upstream's tags, sorted. Returns `None` if the upstream is unavailable, in which case the caller
    /// should list the cached tags.
    pub async fn tags(&self, target: &Target) -> Result<Option<Vec<Tag>>> {
        let mut tags = unless_down(self.remote(&target.upstream)?.tags(&target.remote)).await?;
        tags.iter_mut().for_each(|tags| tags.sort());
        Ok(tags)
    }

    /// Returns the sorted union of the tags in all `places`. Returns `None` if no upstream responded and no tags are
    /// stored locally.
    pub async fn tags_of(&self, places: &[Place]) -> Result<Option<Vec<Tag>>> {
        let (mut all, mut refusal) = (None::<BTreeSet<Tag>>, None);
        for place in places {
            let name = place.repository.clone();
            let listed = match &place.upstream {
                Some(target) => self.tags(target).await.unwrap_or_else(|error| {
                    refusal = Some(error);
                    Some(Vec::new())
                }),
                None => None,
            };
            // If the upstream responded, add only the local tags that were imported from snapshots. Otherwise list all
            // local tags.
            let is_listed = listed.is_some();
            let stored = self.local.scan(move |view| {
                let mut stored = Vec::new();
                for tag in query::tags(view, &name, None, usize::MAX)?.unwrap_or_default() {
                    if !is_listed || is_imported_tag(view, &name, &tag)? {
                        stored.push(tag);
                    }
                }
                Ok(stored)
            });
            let stored = stored.await?;
            if is_listed || !stored.is_empty() {
                all.get_or_insert_default()
                    .extend(stored.into_iter().chain(listed.into_iter().flatten()));
            }
        }
        match refusal {
            Some(error) if all.as_ref().is_none_or(BTreeSet::is_empty) => Err(error),
            _ => Ok(all.map(Vec::from_iter)),
        }
    }

    /// Returns the upstream's referrers. Returns `None` if the upstream is unavailable, in which case the caller should
    /// list the cached referrers.
    pub async fn referrers(
        &self,
        target: &Target,
        subject: &Digest,
    ) -> Result<Option<Vec<Descriptor>>> {
        unless_down(
            self.remote(&target.upstream)?
                .referrer_descriptors(&target.remote, subject),
        )
        .await
    }
}
