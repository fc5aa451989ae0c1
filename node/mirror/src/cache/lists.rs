//! Lists tags and referrers by querying the upstream, because the cache holds only some of them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use metadata::query;
use oci::{Descriptor, Digest, Tag};
use quick_cache::Weighter;
use quick_cache::sync::Cache as Lru;
use runtime::Age as _;

use super::flights::Shared;
use super::manifests::{Key, key};
use super::names::is_imported_tag;
use super::tags::CHECK_TIMEOUT;
use super::{Cache, Place, Target};
use registry::content::{ContentError, Result};

/// How long an upstream's list serves a client's further pages.
const PAGING_TIME: Duration = Duration::from_secs(120);
/// The number of tags in all lists that are kept for further pages.
const KEPT_TAGS: u64 = 200_000;

type Listed = Arc<[Tag]>;

#[derive(Clone)]
struct ByLength;

impl Weighter<Key, (Instant, Listed)> for ByLength {
    fn weight(&self, _: &Key, (_, tags): &(Instant, Listed)) -> u64 {
        tags.len() as u64 + 16
    }
}

pub(super) struct State {
    reads: Shared<Key, Option<Listed>>,
    recent: Lru<Key, (Instant, Listed), ByLength>,
}

impl Default for State {
    fn default() -> State {
        State {
            reads: Shared::default(),
            recent: Lru::with_weighter(16, KEPT_TAGS, ByLength),
        }
    }
}

/// The tags of a name.
pub struct TagList {
    /// The tags, sorted.
    pub tags: Vec<Tag>,
    /// True if an upstream is unavailable, so that only its stored tags are listed.
    pub is_partial: bool,
}

impl Cache {
    /// Returns all the upstream's tags, from any number of pages. Returns `None` if the upstream is unavailable, in which
    /// case the caller should list the cached tags.
    pub async fn tags(self: &Arc<Self>, target: &Target) -> Result<Option<Listed>> {
        let (cache, slot) = (self.clone(), key(target, &""));
        let (remote, name, kept) = (
            self.remote(&target.upstream)?,
            target.remote.clone(),
            slot.clone(),
        );
        let read = async move {
            let tags = remote.tags_unless_down(&name).await?.map(Listed::from);
            if let Some(tags) = &tags {
                cache
                    .lists
                    .recent
                    .insert(kept, (runtime::now(), tags.clone()));
            }
            Ok(tags)
        };
        self.lists.reads.share(&self.work, slot, read).await
    }

    /// Like [`Cache::tags`], for a page after the first. It fails in an outage, because the stored tags would look like
    /// the rest of the upstream's list.
    async fn further_tags(self: &Arc<Self>, target: &Target) -> Result<Option<Listed>> {
        let recent = self.lists.recent.get(&key(target, &""));
        let tags = match recent.filter(|(read_at, _)| read_at.age() < PAGING_TIME) {
            Some((_, tags)) => Some(tags),
            None => self.tags(target).await?,
        };
        let down = || {
            ContentError::unavailable(
                "the upstream is unavailable, so the tag list cannot be continued",
            )
        };
        tags.ok_or_else(down).map(Some)
    }

    /// Returns the union of the tags in all `places`. Returns `None` if no upstream responded and no tags are stored
    /// locally.
    pub async fn tags_of(
        self: &Arc<Self>,
        places: &[Place],
        is_first_page: bool,
    ) -> Result<Option<TagList>> {
        let (mut all, mut refusal, mut is_partial) = (None::<BTreeSet<Tag>>, None, false);
        for place in places {
            let name = place.repository.clone();
            let listed = match &place.upstream {
                Some(target) if is_first_page => self.tags(target).await,
                Some(target) => self.further_tags(target).await,
                None => Ok(None),
            };
            let listed = match listed {
                Err(error @ (ContentError::NotFound(_) | ContentError::Denied(_))) => {
                    refusal = Some(error);
                    Some(Listed::default())
                }
                listed => listed?,
            };
            // If the upstream responded, add only the local tags that were imported from snapshots. Otherwise list all
            // local tags.
            let is_listed = listed.is_some();
            is_partial |= !is_listed && place.upstream.is_some();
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
                let listed = listed.unwrap_or_default();
                all.get_or_insert_default()
                    .extend(stored.into_iter().chain(listed.iter().cloned()));
            }
        }
        match refusal {
            Some(error) if all.as_ref().is_none_or(BTreeSet::is_empty) => Err(error),
            _ => Ok(all.map(|tags| TagList {
                tags: Vec::from_iter(tags),
                is_partial,
            })),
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
            Duration::MAX
        };
        let remote = self.remote(&target.upstream)?;
        let listed =
            tokio::time::timeout(limit, remote.referrer_descriptors(&target.remote, subject)).await;
        let listed =
            listed.unwrap_or_else(|_| Err(ContentError::unavailable("the upstream timed out")));
        match self.observe(&target.upstream, listed) {
            Err(error) if error.is_retryable() => Ok(None),
            outcome => outcome.map(Some),
        }
    }
}
