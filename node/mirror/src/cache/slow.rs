//! Lets a tag's check continue after its clients have got the fallback, and acts on its late result. See decision 72.

use std::sync::Arc;

use oci::{Digest, Reference, Tag};
use proto::mirror::TagFreshness;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::manifests::{RETRY_INTERVAL, Reason, key};
use super::tags::{CHECK_TIMEOUT, Checked, ttl};
use super::{Cache, Target};
use registry::content::{ContentError, Result};

impl Cache {
    /// Like [`Cache::ask_upstream`], but fails after [`CHECK_TIMEOUT`]. The check then continues in the background. If
    /// the check were cancelled, a tag from a slow upstream would never be refreshed.
    pub(super) async fn ask_briefly(
        self: &Arc<Self>,
        target: &Target,
        tag: &Tag,
    ) -> Result<Checked> {
        let (sender, receiver) = oneshot::channel();
        let (cache, target, tag) = (self.clone(), target.clone(), tag.clone());
        self.work.background("check a tag", async move {
            if let Err(Ok(late)) = sender.send(cache.ask_upstream(&target, &tag).await)
                && let Err(error) = cache.accept_late_check(&target, &tag, late).await
            {
                tracing::warn!(repository = %target.local, %tag, %error, "failed to cache a tag that was checked slowly");
            }
        });
        match timeout(CHECK_TIMEOUT, receiver).await {
            Ok(Ok(outcome)) => outcome,
            _ => Err(ContentError::unavailable("timed out")),
        }
    }

    /// Acts on a check that ended after its clients had got the fallback. No client will pull a new image while the
    /// upstream stays slow, so the cache fetches that image itself.
    async fn accept_late_check(
        self: &Arc<Self>,
        target: &Target,
        tag: &Tag,
        late: Checked,
    ) -> Result<()> {
        let reference = Reference::Tag(tag.clone());
        if late.freshness == TagFreshness::Stale {
            let time = ttl(target).clamp(CHECK_TIMEOUT, RETRY_INTERVAL);
            let checked = Checked::valid_for(time, late.digest, late.freshness);
            self.tags.checked.insert(key(target, tag), checked);
            return Ok(());
        } else if self.stored_tag(target, &reference)? != Some(late.digest) {
            let document = self.document(target, late.digest).await?;
            self.store(target, &reference, &document, Reason::Ahead)
                .await?;
        }
        self.complete_tag(target, tag, Some(late.digest))?;
        self.hold_late_check(target, tag, late.digest)
    }

    /// Lets the result of a slow check hold for the TTL, if it is still the latest and its image is the fallback. The
    /// next pull must be able to use the result, even if the TTL is zero.
    pub(super) fn hold_late_check(&self, target: &Target, tag: &Tag, digest: Digest) -> Result<()> {
        let slot = key(target, tag);
        let is_latest = self
            .tags
            .answers
            .get(&slot)
            .is_some_and(|(_, latest)| latest == Some(digest));
        if is_latest && self.fallback(target, tag)?.is_none_or(|one| one == digest) {
            let time = ttl(target).max(CHECK_TIMEOUT);
            self.tags.checked.insert(
                slot,
                Checked::valid_for(time, digest, TagFreshness::Current),
            );
        }
        Ok(())
    }
}
