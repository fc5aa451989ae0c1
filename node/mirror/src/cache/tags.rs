//! Decides which digest a cached tag has. When the tag's TTL expires, a HEAD request to the upstream revalidates it. If
//! the upstream cannot be used, the cache serves the tag's fallback, which is never older than an image that a client
//! has pulled. See decision 72.

use std::sync::Arc;
use std::time::{Duration, Instant};

use metadata::command::{Command, DeleteTag, Precondition};
use metadata::ids::LogIndex;
use metadata::imageset::Keepers;
use metadata::keep::Deleter;
use metadata::policy::{self, Immutables};
use metadata::view::{MetadataView, ViewError};
use metadata::{cached, query};
use oci::{Digest, Reference, RepositoryName, Tag};
use proto::mirror::TagFreshness;
use quick_cache::sync::Cache as Lru;

use super::flights::Shared;
use super::manifests::{Key, REMEMBERED, RETRY_INTERVAL, key};
use super::{Cache, LOOKUPS, Target};
use registry::content::optional;
use registry::content::{ContentError, Result};
use registry::content::{Document, Source as _};

/// How long a pull waits for the upstream to revalidate a tag before the stale cached tag is served.
pub(super) const CHECK_TIMEOUT: Duration = Duration::from_secs(3);
/// The prefix of the principal name under which the cache deletes a tag that the upstream has reported absent. The
/// upstream's name follows the prefix. In a tag's history, this principal distinguishes such a delete from an eviction.
const WITHDRAWAL_SUBJECT_PREFIX: &str = "upstream-withdrawal:";

/// The result of checking a tag.
#[derive(Clone, Copy)]
pub(super) struct Checked {
    pub(super) digest: Digest,
    /// The time at which the tag must be checked again.
    pub(super) until: Instant,
    pub(super) freshness: TagFreshness,
}

impl Checked {
    pub(super) fn valid_for(time: Duration, digest: Digest, freshness: TagFreshness) -> Checked {
        Checked {
            digest,
            until: runtime::now() + time,
            freshness,
        }
    }
}

/// Identifies a failed download, which was either of a manifest or of one of that manifest's blobs.
#[derive(Clone, Copy)]
pub(super) struct FailedFetch {
    pub(super) manifest: Digest,
    pub(super) blob: Option<Digest>,
}

pub(super) struct State {
    pub(super) checked: Lru<Key, Checked>,
    checks: Shared<Key, Checked>,
    /// The digest that the upstream has last given for each tag, or `None` for an absent tag, with the time at which it
    /// was asked.
    pub(super) answers: Lru<Key, (Instant, Option<Digest>)>,
    /// The tags that the upstream last reported absent, each with this node's log index at that time.
    pub(super) absent: Lru<Key, LogIndex>,
    /// For each tag that belongs to an image set, the stored digest that this node saw last. A different stored digest
    /// shows that the set has updated the tag.
    kept: Lru<Key, Digest>,
    /// The last failed download of each repository.
    pub(super) failed: Lru<RepositoryName, FailedFetch>,
}

impl Default for State {
    fn default() -> State {
        State {
            checked: Lru::new(REMEMBERED),
            checks: Shared::default(),
            answers: Lru::new(REMEMBERED),
            absent: Lru::new(REMEMBERED),
            kept: Lru::new(REMEMBERED),
            failed: Lru::new(REMEMBERED),
        }
    }
}

impl State {
    /// Records the upstream's answer. Returns false, and records nothing, if a later request has been answered.
    pub(super) fn note_answer(&self, slot: Key, asked_at: Instant, digest: Digest) -> bool {
        let is_latest = self.is_latest(&slot, asked_at);
        if is_latest {
            self.answers.insert(slot, (asked_at, Some(digest)));
        }
        is_latest
    }

    fn is_latest(&self, slot: &Key, asked_at: Instant) -> bool {
        self.answers.get(slot).is_none_or(|(at, _)| at <= asked_at)
    }
}

/// Returns true if the cache has deleted the tag because the upstream reported it absent.
pub(super) fn is_withdrawn(
    view: &dyn MetadataView,
    name: &RepositoryName,
    tag: &Tag,
) -> std::result::Result<bool, ViewError> {
    let last = query::tag_history(view, name, tag, 1)?.pop();
    Ok(last.is_some_and(|last| last.subject.starts_with(WITHDRAWAL_SUBJECT_PREFIX)))
}

pub(super) fn ttl(target: &Target) -> Duration {
    Duration::from_millis(target.upstream.settings.ttl_ms)
}

/// Returns the result for a digest that is served without another check until the upstream's TTL expires.
fn current(target: &Target, digest: Digest) -> Checked {
    Checked::valid_for(ttl(target), digest, TagFreshness::Current)
}

impl Cache {
    pub(super) fn is_immutable(&self, target: &Target, tag: &Reference) -> Result<bool> {
        let rules = self
            .local
            .look(|view| policy::matching::<Immutables>(view, &target.local))?;
        Ok(tag
            .tag()
            .is_some_and(|tag| policy::immutable_by(&rules, tag).is_some()))
    }

    /// Invalidates a tag's cached lookup if an image set has stored a different digest for the tag. Every node then
    /// serves the new image without waiting for the TTL.
    fn follow_sets(&self, target: &Target, tag: &Tag) -> Result<()> {
        let kept = self
            .local
            .look(|view| match Keepers::of(view, &target.local)?.tag(tag)? {
                Some(_) => query::tag(view, &target.local, tag),
                None => Ok(None),
            })?;
        let Some(record) = kept else { return Ok(()) };
        let (state, slot) = (&self.tags, key(target, tag));
        if state.kept.get(&slot) != Some(record.digest) {
            state
                .checked
                .remove_if(&slot, |checked| checked.digest != record.digest);
            state.note_answer(slot.clone(), runtime::now(), record.digest);
            state.kept.insert(slot, record.digest);
        }
        Ok(())
    }

    /// Returns the result of the tag's last check, if it still holds.
    pub(super) fn valid_check(&self, target: &Target, tag: &Tag) -> Result<Option<Checked>> {
        self.follow_sets(target, tag)?;
        let checked = self.tags.checked.get(&key(target, tag));
        let mut valid = checked.filter(|checked| runtime::now() < checked.until);
        // The fallback can advance meanwhile, through a slow check or a pull on another node.
        if let Some(stale) = valid
            .as_mut()
            .filter(|one| one.freshness == TagFreshness::Stale)
            && self.is_stored(target, &stale.digest)?
        {
            stale.digest = self.fallback(target, tag)?.unwrap_or(stale.digest);
        }
        Ok(valid)
    }

    /// Returns the tag's digest, and checks it at the upstream if its TTL has expired. Concurrent callers share one
    /// check.
    pub(super) async fn resolve_tag(
        self: &Arc<Self>,
        target: &Target,
        tag: &Tag,
    ) -> Result<Checked> {
        if let Some(valid) = self.valid_check(target, tag)? {
            return Ok(valid);
        }
        let slot = key(target, tag);
        let last = self.tags.checked.get(&slot);
        let (cache, target, tag) = (self.clone(), target.clone(), tag.clone());
        let check = async move {
            let (checked, slot) = (&cache.tags.checked, key(&target, &tag));
            checked.remove_if(&slot, |checked| checked.until <= runtime::now());
            let outcome = cache
                .check_tag(&target, &tag, last.map(|last| last.digest))
                .await?;
            // An earlier, slow check may have ended meanwhile, and its result is better than the fallback.
            let is_stale = outcome.freshness == TagFreshness::Stale;
            Ok(checked
                .get(&slot)
                .filter(|late| is_stale && runtime::now() < late.until)
                .unwrap_or_else(|| {
                    checked.insert(slot, outcome);
                    outcome
                }))
        };
        self.tags.checks.share(&self.work, slot, check).await
    }

    /// Resolves a tag at the upstream even if its TTL has not expired, and fails instead of returning a stale digest.
    /// An immutable tag that is already stored keeps its digest.
    pub(super) async fn resolve_now(
        self: &Arc<Self>,
        target: &Target,
        reference: &Reference,
    ) -> Result<Digest> {
        let tag = match reference {
            Reference::Digest(digest) => {
                return self.document(target, *digest).await.map(|_| *digest);
            }
            Reference::Tag(tag) => tag,
        };
        if self.is_immutable(target, reference)? {
            return Ok(self.check_tag(target, tag, None).await?.digest);
        }
        let checked = self.ask_upstream(target, tag).await?;
        self.tags.checked.insert(key(target, tag), checked);
        Ok(checked.digest)
    }

    fn pullable(&self, target: &Target, tag: &Tag) -> Result<Option<cached::Pullable>> {
        self.local
            .look(|view| cached::pullable(view, &target.local, tag))
    }

    pub(super) fn fallback(&self, target: &Target, tag: &Tag) -> Result<Option<Digest>> {
        Ok(self
            .pullable(target, tag)?
            .map(|images| images.fallback.digest))
    }

    /// Resolves a tag at the upstream, and records the answer. Fails if a later request has been answered first.
    pub(super) async fn ask_upstream(
        self: &Arc<Self>,
        target: &Target,
        tag: &Tag,
    ) -> Result<Checked> {
        let (asked_at, slot) = (runtime::now(), key(target, tag));
        let checked = self.resolve_upstream(target, tag, asked_at).await?;
        if self
            .tags
            .note_answer(slot.clone(), asked_at, checked.digest)
        {
            return Ok(checked);
        }
        let later = self
            .tags
            .answers
            .get(&slot)
            .filter(|(_, digest)| *digest == Some(checked.digest));
        later
            .map(|_| checked)
            .ok_or_else(|| ContentError::unavailable("the tag moved while it was being checked"))
    }

    /// Resolves a tag at the upstream. Also fetches the manifest into memory, unless this node already has it.
    async fn resolve_upstream(
        self: &Arc<Self>,
        target: &Target,
        tag: &Tag,
        asked_at: Instant,
    ) -> Result<Checked> {
        let (remote, reference) = (self.remote(&target.upstream)?, Reference::Tag(tag.clone()));
        let mut resolved = remote
            .resolve_with_freshness(&target.remote, &reference)
            .await;
        // Before a stored tag is deleted, a GET must confirm that the upstream lacks the tag. A HEAD may return 404 for
        // an image that is only blocked. A HEAD response also has no body that would show whether a registry or a proxy
        // sent it.
        if matches!(resolved, Err(ContentError::NotFound(_)))
            && self.stored_tag(target, &reference)?.is_some()
        {
            resolved = match remote.is_deleted(&target.remote, &reference).await {
                Ok(true) => resolved,
                Ok(false) => Err(ContentError::unavailable(
                    "the upstream's HEAD and GET disagree",
                )),
                Err(error) => Err(error),
            };
        }
        let (digest, reported) = self.observe(&target.upstream, resolved)?;
        if self.tags.is_latest(&key(target, tag), asked_at) {
            self.tags.absent.remove(&key(target, tag));
        }
        // Fetch the manifest before accepting the new digest. Docker Hub rate limits GET but not HEAD, so a tag can
        // resolve to a manifest that cannot be downloaded now.
        let document = self.document(target, digest).await?;
        let images = self.pullable(target, tag)?;
        if images.as_ref().is_some_and(|one| one.fallback != one.whole) {
            self.complete_tag(target, tag, None)?;
        }
        let fallback = images.map(|images| images.fallback.digest);
        if reported == TagFreshness::Stale {
            // The upstream is itself a cache, and returned a stale digest because its own upstream is down. If this
            // cluster has already stored that image, serve this cluster's fallback, which is the
            // same or newer.
            let is_known = self.is_stored(target, &digest)?;
            let digest = fallback.filter(|_| is_known).unwrap_or(digest);
            let time = ttl(target).min(RETRY_INTERVAL);
            return Ok(Checked::valid_for(time, digest, TagFreshness::Stale));
        }
        let has_earlier = fallback.is_some() || reported == TagFreshness::Incomplete;
        if fallback == Some(digest) || !has_earlier {
            return Ok(current(target, digest));
        }
        self.retry_failed_fetch(target, &document).await?;
        // The image is not fully cached yet, so clients can pull it only while the upstream works. The result of this
        // check must therefore not be reused.
        let freshness = TagFreshness::Incomplete;
        Ok(Checked::valid_for(Duration::ZERO, digest, freshness))
    }

    /// Repeats the last failed download of a part of `image`, and fails if the upstream still cannot serve it. An
    /// upstream that resolves tags may still be unusable, because of a rate limit or because its blob storage is down.
    async fn retry_failed_fetch(self: &Arc<Self>, target: &Target, image: &Document) -> Result<()> {
        let Some(FailedFetch { manifest, blob }) = self.tags.failed.get(&target.local) else {
            return Ok(());
        };
        let is_listed = image.parse()?.manifests().any(|one| one.digest == manifest);
        if !is_listed && manifest != image.digest {
            return Ok(());
        }
        let retry = async {
            let parsed = self.document(target, manifest).await?.parse()?;
            let Some(listed) = parsed.blobs().find(|one| Some(one.digest) == blob) else {
                return Ok(());
            };
            match self.blob_size(target, &listed.digest).await? {
                // A wrong size means that the blob's URL serves other content, such as a maintenance page.
                Some(size_bytes) if size_bytes != listed.size_bytes => Err(ContentError::Invalid(
                    format!("{} has the wrong size", listed.digest),
                )),
                _ => Ok(()),
            }
        };
        match retry.await {
            Ok(()) | Err(ContentError::Denied(_)) => {
                self.tags.failed.remove(&target.local);
                Ok(())
            }
            Err(error) if error.is_retryable() => Err(error),
            // The tag itself exists, so a missing manifest or blob must not be reported as a missing tag.
            Err(error) => Err(ContentError::unavailable(error)),
        }
    }

    /// Revalidates a tag at the upstream. If the upstream cannot be used, the result is the first of these that exists:
    /// the tag's fallback, the stored tag, or `last`, which is the previous result.
    async fn check_tag(
        self: &Arc<Self>,
        target: &Target,
        tag: &Tag,
        last: Option<Digest>,
    ) -> Result<Checked> {
        let (reference, name) = (Reference::Tag(tag.clone()), &target.upstream.name);
        let stored = optional(self.local.resolve(&target.local, &reference).await)?;
        if let Some(digest) = stored
            && self.is_immutable(target, &reference)?
        {
            return Ok(current(target, digest));
        }
        let is_absent = self.is_absent(target, tag)?;
        // If the tag was deleted in this cluster, discard the previous result, so that an outage of the upstream does
        // not bring the tag back.
        let change = self
            .local
            .look(|view| query::tag_history(view, &target.local, tag, 1))?
            .pop();
        let last = last.filter(|_| change.is_none_or(|change| change.digest.is_some()));
        let outcome = if is_absent || stored.or(last).is_some() {
            self.ask_briefly(target, tag).await
        } else {
            self.ask_upstream(target, tag).await
        };
        let error = match outcome {
            Ok(checked) => {
                LOOKUPS.add([name, "checked"], u64::from(stored.or(last).is_some()));
                return Ok(checked);
            }
            Err(error) => error,
        };
        let fallback = self.fallback(target, tag)?.or(stored);
        let keeper = self.local.registry.keeper(&target.local, &reference)?;
        if let ContentError::NotFound(_) | ContentError::Denied(_) = error {
            // The upstream served this tag before, so a refusal probably means that the credentials have expired.
            if matches!(error, ContentError::Denied(_)) && stored.or(last).is_some() {
                self.warn(&target.upstream, &error);
            }
            // If the tag belongs to an image set, keep serving it even though the upstream no longer does.
            if let Some((digest, _)) = fallback.zip(keeper) {
                return Ok(current(target, digest));
            } else if matches!(error, ContentError::NotFound(_)) {
                self.note_absent(key(target, tag))?;
                self.withdraw(target, tag, stored);
            }
            return Err(error);
        } else if is_absent && keeper.is_none() {
            let name = format!("{}:{tag}", target.original());
            return Err(ContentError::NotFound(name));
        }
        let Some(digest) = fallback.or(last) else {
            return Err(error);
        };
        tracing::warn!(repository = %target.local, %tag, %error, "failed to check a tag upstream; serving the cached tag");
        LOOKUPS.add([name, "stale"], 1);
        let time = ttl(target).min(RETRY_INTERVAL);
        Ok(Checked::valid_for(time, digest, TagFreshness::Stale))
    }

    pub(super) fn note_absent(&self, slot: Key) -> Result<()> {
        let applied = self.local.look(|view| Ok(view.applied()))?;
        self.tags
            .answers
            .insert(slot.clone(), (runtime::now(), None));
        self.tags.absent.insert(slot, applied);
        Ok(())
    }

    /// Returns true if the upstream has reported the tag absent, and no node has stored the tag since.
    fn is_absent(&self, target: &Target, tag: &Tag) -> Result<bool> {
        let reported_at = self.tags.absent.get(&key(target, tag));
        self.local.look(|view| {
            Ok(match query::tag(view, &target.local, tag)? {
                Some(record) => reported_at.is_some_and(|at| record.index <= at),
                None => reported_at.is_some() || is_withdrawn(view, &target.local, tag)?,
            })
        })
    }

    /// Deletes a stored tag that the upstream has reported absent, so that the tag stays absent on every node and after
    /// a restart. Its image can still be pulled by digest.
    fn withdraw(self: &Arc<Self>, target: &Target, tag: &Tag, stored: Option<Digest>) {
        let Some(digest) = stored else { return };
        let local = self.local.acting_as(format!(
            "{WITHDRAWAL_SUBJECT_PREFIX}{}",
            target.upstream.name
        ));
        let (repository, tag) = (target.local.clone(), tag.clone());
        self.work.background("withdraw a cached tag", async move {
            // The cache must not delete a tag that an import or a user has set.
            if local.look(|view| cached::is_cached_tag(view, &repository, &tag)) != Ok(true) {
                return;
            }
            let delete = Command::DeleteTag(DeleteTag {
                repository: repository.clone(),
                tag: tag.clone(),
                precondition: Precondition::Matches(vec![digest]),
            });
            if let Err(error) = local.delete(Deleter::Pruning, delete).await {
                tracing::warn!(%repository, %tag, %error, "failed to delete a cached tag that the upstream no longer has");
            }
        });
    }
}
