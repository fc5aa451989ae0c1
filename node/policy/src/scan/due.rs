//! Finds the images that are due for a scan, in a periodic pass over all images. Of the images found so far, the
//! longest overdue are scanned first. The size of the backlog is known once the pass has ended.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use metadata::policy::{ScanResults, image_name};
use metadata::query::{self, browse};
use metadata::resource::{self, Stored};
use mirror::{Result, optional};
use oci::{Digest, RepositoryName};
use proto::resource::ScanRule;
use runtime::{Age as _, JobProgress};

use super::Scans;
use super::pending::{next_scan_ms, shortest_interval_ms};
use crate::class::Class;
use crate::{Policies, Pull};

/// The interval between passes. If a rule has a shorter interval, that one is used.
const PASS_INTERVAL_MS: u64 = 300_000;
/// The number of manifests that one step of a pass examines.
const STEP: usize = 64;
/// How long a pass may run before it pauses for a batch of scans. Most passes end within this time. A shorter time would
/// make a long pass wait for many batches, during which the backlog is unknown.
const PASS_SLICE: Duration = Duration::from_secs(20);
/// The maximum number of due images that one pass queues. A full queue takes about 15 MiB of memory. If more images are
/// due, the next pass begins as soon as the queue is empty. Each pass reads every due image again, so a small limit
/// would repeat that work many times during the first scan of a large registry.
pub(super) const QUEUED_MAX: usize = if cfg!(test) { 64 } else { 65_536 };

pub(super) type Image = (RepositoryName, Digest);

/// The images that one pass has found to be due.
#[derive(Default)]
struct Found {
    /// The due images and their sizes in bytes, sorted by the Unix time at which each image became due. That time is 0 if
    /// the image has never been scanned.
    queue: BTreeMap<(u64, Image), u64>,
    /// The total size of the images in `queue`.
    queued_bytes: u64,
    /// The total size of the due images that the queue has no room for.
    unqueued_bytes: u64,
    /// The Unix time by which the scans should end, which is one scan interval after the pass found the images.
    deadline_ms: Option<u64>,
}

/// The state of the periodic pass, and the images that it has found.
#[derive(Default)]
pub(super) struct DueImages {
    /// The scan rules at the start of the last pass, and the time at which that pass began.
    began: Option<(Vec<Stored<ScanRule>>, Instant)>,
    /// The position of the current pass, or `None` if no pass is running.
    position: Option<(RepositoryName, Option<Digest>)>,
    found: Found,
}

impl DueImages {
    /// Returns true if the scan job should continue without a pause.
    pub(super) fn has_work(&self) -> bool {
        self.position.is_some() || !self.found.queue.is_empty()
    }

    /// Reports the backlog. Does nothing during a pass, because the total is not known until the pass ends.
    pub(super) fn report(&self, progress: &JobProgress) {
        if self.position.is_none() {
            let left_bytes = self.found.queued_bytes + self.found.unqueued_bytes;
            progress.report_backlog("scan of images", left_bytes, self.found.deadline_ms);
        }
    }
}

impl Policies {
    /// Advances the pass, and returns at most `limit` images to scan. The scans do not wait for the end of a long pass.
    pub(super) async fn next_due(
        &self,
        due: &mut DueImages,
        limit: usize,
    ) -> Result<BTreeSet<Image>> {
        if due.position.is_none() {
            self.begin_pass_if_needed(due).await?;
        }
        let slice_began = runtime::now();
        while slice_began.age() < PASS_SLICE
            && let Some((name, after)) = due.position.take()
        {
            self.continue_pass(due, name, after).await?;
        }
        let mut images = BTreeSet::new();
        while images.len() < limit
            && let Some(((_, (name, digest)), size_bytes)) = due.found.queue.pop_first()
        {
            due.found.queued_bytes -= size_bytes;
            // The image may have been scanned on request since the pass found it.
            if self.due_since_ms(&name, digest).await?.is_some() {
                images.insert((name, digest));
            }
        }
        Ok(images)
    }

    /// Begins a pass if the scan rules have changed, or if the queue is empty and the next pass is due.
    async fn begin_pass_if_needed(&self, due: &mut DueImages) -> Result<()> {
        let rules = self
            .local
            .scan(|view| resource::list::<Scans>(view, "", None, usize::MAX))
            .await?;
        let interval_ms = shortest_interval_ms(&rules).unwrap_or(u64::MAX);
        let interval = Duration::from_millis(interval_ms.min(PASS_INTERVAL_MS));
        let is_needed = due.began.as_ref().is_none_or(|(known, began)| {
            let is_time = due.found.unqueued_bytes > 0 || began.age() > interval;
            *known != rules || (due.found.queue.is_empty() && is_time)
        });
        if is_needed {
            due.found = Found::default();
            if !rules.is_empty() {
                due.position = self.repository_after(None)?;
            }
            due.began = Some((rules, runtime::now()));
        }
        Ok(())
    }

    fn repository_after(
        &self,
        after: Option<&str>,
    ) -> Result<Option<(RepositoryName, Option<Digest>)>> {
        let mut names = self
            .local
            .look(|view| query::repositories(view, after, 1))?;
        Ok(names.pop().map(|name| (name, None)))
    }

    async fn continue_pass(
        &self,
        due: &mut DueImages,
        name: RepositoryName,
        after: Option<Digest>,
    ) -> Result<()> {
        let rules = self.rules(&name)?;
        let limit = if rules.scans.is_empty() { 0 } else { STEP };
        let digests = self
            .local
            .look(|view| browse::manifests(view, &name, after.as_ref(), limit))?;
        let (found, interval_ms) = (&mut due.found, shortest_interval_ms(&rules.scans));
        for digest in &digests {
            let Some(since_ms) = self.due_since_ms(&name, *digest).await? else {
                continue;
            };
            let size_bytes = self.image_size_bytes(&name, *digest).await;
            let image = (name.clone(), *digest);
            found.queue.insert((since_ms, image), size_bytes);
            found.queued_bytes += size_bytes;
            if found.queue.len() > QUEUED_MAX
                && let Some((_, size_bytes)) = found.queue.pop_last()
            {
                found.queued_bytes -= size_bytes;
                found.unqueued_bytes += size_bytes;
            }
            let deadline_ms = interval_ms.map(|ms| self.clock.unix_ms().saturating_add(ms));
            found.deadline_ms = found.deadline_ms.into_iter().chain(deadline_ms).min();
        }
        due.position = match digests.last() {
            Some(last) => Some((name, Some(*last))),
            None => self.repository_after(Some(name.as_str()))?,
        };
        tokio::task::yield_now().await;
        Ok(())
    }

    /// Returns the size of an image's blobs. The result is at least 1, so that every image counts towards the backlog,
    /// even if its manifest cannot be read.
    async fn image_size_bytes(&self, repository: &RepositoryName, digest: Digest) -> u64 {
        let pull = Pull {
            repository,
            digest,
            upstream: None,
        };
        let Ok(manifest) = self.manifest(&pull).await else {
            return 1;
        };
        // Leave out foreign layers. They are neither stored nor scanned here, and a client can declare any size for them.
        let blobs = manifest.layers().iter().chain(manifest.config());
        let stored = blobs.filter(|blob| !blob.media_type.is_nondistributable());
        stored.map(|blob| blob.size_bytes).sum::<u64>().max(1)
    }

    /// Returns the Unix time at which an image became due for a scan, which is 0 if it has never been scanned. Returns
    /// `None` if it is not due.
    pub(super) async fn due_since_ms(
        &self,
        repository: &RepositoryName,
        digest: Digest,
    ) -> Result<Option<u64>> {
        let result = self
            .local
            .look(|view| resource::get::<ScanResults>(view, &image_name(repository, &digest)))?;
        let Some(result) = result.map(|stored| stored.body) else {
            let pull = Pull {
                repository,
                digest,
                upstream: None,
            };
            // Log the error and continue, so that one unreadable blob does not stop the pass over all images. The next
            // pass tries again.
            let class = optional(self.class(&pull).await).inspect_err(|error| {
                tracing::warn!(%repository, %digest, %error, "failed to classify a manifest");
            });
            return Ok((class == Ok(Some(Class::Image))).then_some(0));
        };
        let due_ms = next_scan_ms(&result, &self.rules(repository)?.scans);
        Ok(due_ms.filter(|due_ms| *due_ms <= self.clock.unix_ms()))
    }
}
