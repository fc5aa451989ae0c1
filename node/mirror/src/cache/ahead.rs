//! Fetches the other platforms in use of a tag's new image, so that their clients survive an outage too. See decision 72.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use metadata::cached;
use oci::{Digest, Reference, Tag};
use parking_lot::Mutex;
use runtime::{Holdoff, Job};
use tokio::sync::Notify;

use super::manifests::{Key, Reason, key};
use super::{Cache, Target};
use registry::content::Result;

const TAGS_MAX: usize = 1024;
const RETRY: Duration = Duration::from_secs(1);

/// The tags that are being completed.
#[derive(Default)]
pub(super) struct State(Mutex<HashMap<Key, Completion>>);

struct Completion {
    /// The image that a slow check has found.
    also: Option<Digest>,
    wanted: Vec<Digest>,
    wake: Arc<Notify>,
}

impl Cache {
    /// Starts to complete the tags of a repository, after a client has pulled one platform of an image.
    pub(super) async fn complete_tags(self: &Arc<Self>, target: &Target) -> Result<()> {
        let name = target.local.clone();
        let incomplete = self
            .local
            .scan(move |view| cached::incomplete_tags(view, &name));
        for (tag, _, images) in incomplete.await? {
            if images.fallback != images.whole {
                self.complete_tag(target, &tag, None)?;
            }
        }
        Ok(())
    }

    /// Starts to fetch the platforms in use of the tag's newest pulled image, and of `also`, the image that a slow check
    /// has found. Failures are retried, and show in `health`.
    pub(super) fn complete_tag(
        self: &Arc<Self>,
        target: &Target,
        tag: &Tag,
        also: Option<Digest>,
    ) -> Result<()> {
        let wanted = self
            .local
            .look(|view| cached::wanted_manifests(view, &target.local, tag, also))?;
        if wanted.is_empty() {
            return Ok(());
        }
        let (slot, mut running) = (key(target, tag), self.ahead.0.lock());
        if let Some(known) = running.get_mut(&slot) {
            known.also = also.or(known.also);
            // A new image must not wait out the back-off of an earlier one.
            if wanted.iter().any(|one| !known.wanted.contains(one)) {
                known.wanted = wanted;
                known.wake.notify_one();
            }
            return Ok(());
        } else if running.len() >= TAGS_MAX {
            return Ok(());
        }
        let wake = Arc::new(Notify::new());
        running.insert(
            slot,
            Completion {
                also,
                wanted,
                wake: wake.clone(),
            },
        );
        let (cache, target, tag) = (self.clone(), target.clone(), tag.clone());
        self.work.background("complete a cached tag", async move {
            let name = format!("cache-platforms:{}:{tag}", target.local);
            let job = Job::new(
                &cache.work,
                name,
                "fetch the platforms in use",
                Duration::ZERO,
            );
            let mut job = job
                .retrying(RETRY, Holdoff::LONGEST)
                .advisory(true)
                .woken_by(wake);
            while job.run(cache.fetch_wanted(&target, &tag)).await != Some(Ok(true)) {}
        });
        Ok(())
    }

    /// Fetches the missing platforms. If none is missing, unregisters the tag and returns true.
    async fn fetch_wanted(self: &Arc<Self>, target: &Target, tag: &Tag) -> Result<bool> {
        let slot = key(target, tag);
        let is_current =
            (self.table()?.entries.iter()).any(|entry| Arc::ptr_eq(entry, &target.upstream));
        let wanted = {
            let mut running = self.ahead.0.lock();
            let also = running.get(&slot).and_then(|known| known.also);
            let wanted = self
                .local
                .look(|view| cached::wanted_manifests(view, &target.local, tag, also))?;
            if wanted.is_empty() || !is_current {
                running.remove(&slot);
                drop(running);
                return also
                    .map_or(Ok(()), |digest| self.hold_late_check(target, tag, digest))
                    .map(|()| true);
            }
            wanted
        };
        // A platform that the upstream does not deliver must not hold up the others.
        let mut outcome = Ok(false);
        for digest in wanted {
            let fetch = async {
                let document = self.document(target, digest).await?;
                self.store(target, &Reference::Digest(digest), &document, Reason::Ahead)
                    .await
            };
            outcome = fetch.await.and(outcome);
        }
        outcome
    }
}
