//! Lists tags and referrers by querying the upstream, because the cache holds only some of them.

use std::collections::BTreeSet;
use std::time::Duration;

use metadata::query;
use oci::{Descriptor, Digest, Tag};

use super::names::is_imported_tag;
use super::tags::CHECK_TIMEOUT;
use super::{Cache, Place, Target};
use crate::store::Source as _;
use crate::{MirrorError, Result};

/// How long to wait for the upstream's list before falling back to the cached entries.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Awaits a request to the upstream for up to `limit`.
async fn within<T>(limit: Duration, list: impl Future<Output = Result<T>>) -> Result<T> {
    let outcome = tokio::time::timeout(limit, list).await;
    outcome.unwrap_or_else(|_| Err(MirrorError::unavailable("the upstream timed out")))
}

/// Returns `None` if the upstream is down, too slow or rate limiting this cluster.
fn unless_down<T>(outcome: Result<T>) -> Result<Option<T>> {
    match outcome {
        Err(error) if error.is_retryable() => Ok(None),
        outcome => outcome.map(Some),
    }
}

impl Cache {
    /// Returns the upstream's tags, sorted. Returns `None` if the upstream is unavailable, in which case the caller
    /// should list the cached tags.
    pub async fn tags(&self, target: &Target) -> Result<Option<Vec<Tag>>> {
        let remote = self.remote(&target.upstream)?;
        let mut tags = unless_down(within(TIMEOUT, remote.tags(&target.remote)).await)?;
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
        // Use a short timeout once the upstream is known to be failing. A pull may ask for the referrers of several
        // manifests, and should not wait for the full timeout each time.
        let limit = if self.is_failing(&target.upstream) {
            CHECK_TIMEOUT
        } else {
            TIMEOUT
        };
        let remote = self.remote(&target.upstream)?;
        let listed = within(limit, remote.referrer_descriptors(&target.remote, subject)).await;
        unless_down(self.observe(&target.upstream, listed))
    }
}
