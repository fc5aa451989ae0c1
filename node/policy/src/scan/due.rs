//! Finds the images that are due for a scan, in a periodic pass over all images. Images that have never been scanned
//! and images that are due for a rescan have separate queues, so that a long backlog of one kind cannot displace the
//! other. The size of the backlog is known once the pass has ended.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use metadata::age::Now;
use metadata::pulls::{self, IN_USE_MS};
use metadata::query::{self, browse};
use metadata::resource::{self, Stored};
use oci::{Digest, RepositoryName};
use proto::resource::ScanRule;
use registry::content::{Result, optional};
use runtime::{Age as _, JobProgress};

use super::Scans;
use super::pending::{next_scan_ms, shortest_interval_ms};
use super::results::own_result;
use super::share::Share;
use crate::class::Class;
use crate::{Policies, Pull};

/// The interval between passes. If a scan rule has a shorter interval, the rule's interval is used instead.
const PASS_INTERVAL_MS: u64 = 300_000;
/// While unscanned images are queued, passes are spaced further apart. The time between the starts of two passes is
/// then at least the duration of the last pass multiplied by this factor.
const PASS_REST: u32 = 10;
/// The number of manifests that one step of a pass examines.
const STEP: usize = 64;
/// How long a pass may run before it pauses to let a batch of scans run. Most passes end within this time. With a
/// shorter time, a long pass would pause for many batches, and the size of the backlog is unknown until the pass ends.
const PASS_SLICE: Duration = Duration::from_secs(20);
/// The maximum number of due images in each queue. A full queue takes about 15 MiB of memory. If more images are
/// due, the next pass begins as soon as the queue is empty. Each pass reads every due image again, so a small limit
/// would repeat that work many times during the first scan of a large registry.
pub(super) const QUEUED_MAX: usize = if cfg!(test) { 64 } else { 65_536 };

pub(super) type Image = (RepositoryName, Digest);

/// Due images and their sizes in bytes, with the images that are in use first, and then sorted by the Unix time
/// at which each image became due.
type DueQueue = BTreeMap<(Reverse<bool>, u64, Image), u64>;

/// The images that one pass has found to be due.
#[derive(Default)]
struct Found {
    /// The images that have never been scanned.
    unscanned: DueQueue,
    rescans: DueQueue,
    /// The total size of the images in both queues.
    queued_bytes: u64,
    /// The total size of the due images that the queues have no room for.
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
    /// The time that the last pass has spent examining images.
    pass_time: Duration,
    found: Found,
}

impl DueImages {
    /// Returns true if the scan job should continue without a pause.
    pub(super) fn has_work(&self) -> bool {
        self.position.is_some()
            || !self.found.unscanned.is_empty()
            || !self.found.rescans.is_empty()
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
    /// Advances the pass over all images. It pauses after a while, so that scans do not wait for the end of a long pass.
    pub(super) async fn advance_pass(&self, due: &mut DueImages, share: &Share) -> Result<()> {
        if due.position.is_none() {
            self.begin_pass_if_needed(due).await?;
        }
        let slice_began = runtime::now();
        while slice_began.age() < PASS_SLICE
            && let Some((name, after)) = due.position.take()
        {
            let step_began = runtime::now();
            self.continue_pass(due, share, name, after).await?;
            due.pass_time += step_began.age();
        }
        Ok(())
    }

    /// Returns an image that the pass has found, and that has never been scanned.
    pub(super) async fn next_unscanned(&self, due: &mut DueImages) -> Result<Option<Image>> {
        self.take_due(&mut due.found.unscanned, &mut due.found.queued_bytes)
            .await
    }

    /// Returns the next image to rescan, among those that the pass has found.
    pub(super) async fn next_rescan(&self, due: &mut DueImages) -> Result<Option<Image>> {
        self.take_due(&mut due.found.rescans, &mut due.found.queued_bytes)
            .await
    }

    async fn take_due(
        &self,
        queue: &mut DueQueue,
        queued_bytes: &mut u64,
    ) -> Result<Option<Image>> {
        while let Some(((.., (name, digest)), size_bytes)) = queue.pop_first() {
            *queued_bytes -= size_bytes;
            // The image may have been scanned on request since the pass found it.
            if self.due_since_ms(&name, digest).await?.is_some() {
                return Ok(Some((name, digest)));
            }
        }
        Ok(None)
    }

    /// Begins a pass if the scan rules have changed, or if no rescan is queued and the next pass is due.
    async fn begin_pass_if_needed(&self, due: &mut DueImages) -> Result<()> {
        let rules = self
            .local
            .scan(|view| resource::list::<Scans>(view, "", None, usize::MAX))
            .await?;
        let interval_ms = shortest_interval_ms(&rules).unwrap_or(u64::MAX);
        let interval = Duration::from_millis(interval_ms.min(PASS_INTERVAL_MS));
        let is_needed = due.began.as_ref().is_none_or(|(known, began)| {
            let is_time = if due.found.unscanned.is_empty() {
                due.found.unqueued_bytes > 0 || began.age() > interval
            } else {
                began.age() > interval.max(due.pass_time * PASS_REST)
            };
            *known != rules || (due.found.rescans.is_empty() && is_time)
        });
        if is_needed {
            // If unscanned images are still queued, keep their deadline, so that an overdue backlog is still reported as
            // overdue.
            let is_same = due.began.as_ref().is_some_and(|(known, _)| *known == rules);
            let is_unfinished = is_same && !due.found.unscanned.is_empty();
            due.found = Found {
                deadline_ms: due.found.deadline_ms.filter(|_| is_unfinished),
                ..Found::default()
            };
            due.pass_time = Duration::ZERO;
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
        share: &Share,
        name: RepositoryName,
        after: Option<Digest>,
    ) -> Result<()> {
        let rules = self.rules(&name)?;
        let limit = if rules.scans.is_empty() || !share.covers(&name) {
            0
        } else {
            STEP
        };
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
            let queue = if since_ms == 0 {
                &mut found.unscanned
            } else {
                &mut found.rescans
            };
            let is_in_use = self.local.look(|view| {
                pulls::is_in_use(
                    view,
                    (&name, *digest),
                    IN_USE_MS,
                    Now::read(view, self.clock.unix_ms())?,
                )
            })?;
            queue.insert((Reverse(is_in_use), since_ms, image), size_bytes);
            found.queued_bytes += size_bytes;
            if queue.len() > QUEUED_MAX
                && let Some((_, size_bytes)) = queue.pop_last()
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
            .look(|view| own_result(view, repository, &digest))?;
        let Some(result) = result else {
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
