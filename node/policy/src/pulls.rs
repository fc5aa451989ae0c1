//! Tracks when each manifest was last pulled. Each node buffers its pulls in memory and writes them to the log in
//! batches.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use metadata::age::Stamp;
use metadata::command::{ChangeResources, Command};
use metadata::log::LogError;
use metadata::policy::{Pulls, image_name};
use metadata::pulls::{parts, stamp};
use metadata::resource::{ABSENT, SINGLETON};
use metadata::view::{MetadataView, ViewError};
use metadata::{query, resource};
use mirror::{MirrorError, Result};
use oci::{Digest, RepositoryName};
use parking_lot::{Mutex, MutexGuard};
use proto::resource::LastPull;
use runtime::{DryRun, Job, Shutdown};
use tokio::sync::Notify;

use crate::Policies;

/// Once this many images have buffered pulls, the node writes the pulls to the log without waiting for the next
/// interval.
const EARLY: usize = 10_000;
/// The maximum number of images with buffered pulls. Pulls of further images are dropped, which should happen only
/// while the log is unavailable.
const PENDING_MAX: usize = 100_000;
const RETRY: Duration = Duration::from_secs(5);
/// A pull is written at once if the log has no pull of that image that is newer than this. Retention on another node
/// could otherwise delete the image before the next interval.
const RECENT_MS: u64 = 86_400_000;
/// The pause after such a write, which bounds the number of log entries.
const PAUSE: Duration = Duration::from_millis(250);
const BATCH: usize = 1000;
/// The maximum number of attempts to write a batch. A write is rejected if another node has updated the same counts in
/// the meantime.
const ATTEMPTS: usize = 10;

type Image = (RepositoryName, Digest);

metadata::plain_kind! {
    /// The time at which this cluster began to record pulls. This resource is not backed up, because a restored cluster
    /// has no record of the pulls that happened after the backup.
    PullsSince(LastPull) = "pulls-since", const IS_BOOKKEEPING: bool = true;
}

pub(crate) fn known_since(
    view: &dyn MetadataView,
) -> std::result::Result<Option<Stamp>, ViewError> {
    Ok(resource::get::<PullsSince>(view, SINGLETON)?.map(|stored| stamp(stored.body)))
}

#[derive(Default)]
pub(crate) struct State {
    pending: Mutex<HashMap<Image, LastPull>>,
    /// The pulls that have left `pending` since the last interval began. A reader whose view is older than their write
    /// would otherwise find them in neither place.
    taken: Mutex<HashMap<Image, LastPull>>,
    is_due: Notify,
    /// The images whose first pull of this interval has not been compared with the log yet.
    unchecked: Mutex<Vec<Image>>,
    has_unchecked: Notify,
}

impl State {
    fn pending(&self) -> MutexGuard<'_, HashMap<Image, LastPull>> {
        self.pending.lock()
    }

    /// Buffers one pull. For a HEAD request, `is_counted` is false. Such a request updates the time of the last pull
    /// but not the count, because clients send a HEAD before each GET.
    pub(crate) fn note(
        &self,
        repository: &RepositoryName,
        digest: Digest,
        is_counted: bool,
        unix_ms: u64,
    ) {
        let pull = LastPull {
            unix_ms,
            count: is_counted.into(),
            log_time_ms: None,
        };
        if self.add((repository.clone(), digest), pull) && is_counted {
            let mut unchecked = self.unchecked.lock();
            if unchecked.len() < PENDING_MAX {
                unchecked.push((repository.clone(), digest));
            }
            self.has_unchecked.notify_one();
        }
    }

    /// Removes the pulls of the images in `only`, or of all images, from the buffer so that they can be written.
    fn take(&self, only: Option<Vec<Image>>) -> Vec<(Image, LastPull)> {
        let (mut pending, mut taken) = (self.pending(), self.taken.lock());
        let pulled = match only {
            Some(images) => Vec::from_iter(
                images
                    .iter()
                    .filter_map(|image| pending.remove_entry(image)),
            ),
            None => {
                *taken = HashMap::new();
                Vec::from_iter(std::mem::take(&mut *pending))
            }
        };
        taken.extend(pulled.iter().cloned());
        pulled
    }

    /// Returns pulls to the buffer after a failed write.
    fn put_back(&self, pulled: &[(Image, LastPull)]) {
        for (image, pull) in pulled {
            self.add(image.clone(), *pull);
            self.taken.lock().remove(image);
        }
    }

    /// Adds the pulls that this node knows of and that `stored` does not include.
    fn complete(&self, image: &Image, stored: LastPull) -> LastPull {
        let (pending, taken) = (self.pending(), self.taken.lock());
        let unwritten = taken
            .get(image)
            .filter(|taken| stored.count == 0 || stored.unix_ms < taken.unix_ms);
        unwritten
            .into_iter()
            .chain(pending.get(image))
            .copied()
            .fold(stored, merged)
    }

    /// Returns true if the buffer had no counted pull of the image before.
    fn add(&self, image: Image, pull: LastPull) -> bool {
        let mut pending = self.pending();
        if let Some(known) = pending.get_mut(&image) {
            return std::mem::replace(known, merged(*known, pull)).count == 0;
        } else if pending.len() < PENDING_MAX {
            pending.insert(image, pull);
            if pending.len() == EARLY {
                self.is_due.notify_one();
            }
        }
        true
    }
}

fn merged(one: LastPull, other: LastPull) -> LastPull {
    LastPull {
        unix_ms: one.unix_ms.max(other.unix_ms),
        count: one.count.saturating_add(other.count),
        log_time_ms: one.log_time_ms.max(other.log_time_ms),
    }
}

fn plan(view: &dyn MetadataView, pulled: &[(Image, LastPull)]) -> Result<ChangeResources> {
    let (mut change, log_time_ms) = (ChangeResources::default(), Some(query::time(view)?.0.0));
    for ((repository, digest), pull) in pulled {
        // Skip manifests that no longer exist. A pull record is only deleted together with its manifest, so a record
        // written now would stay forever.
        if query::manifest(view, repository, digest)?.is_some() {
            let name = image_name(repository, digest);
            let (known, revision) = resource::get::<Pulls>(view, &name)?
                .map_or((LastPull::default(), ABSENT), |stored| {
                    (stored.body, stored.revision)
                });
            change.puts.push(resource::put_command::<Pulls>(
                &name,
                merged(
                    known,
                    LastPull {
                        log_time_ms,
                        ..*pull
                    },
                ),
                Some(revision),
            )?);
        }
    }
    Ok(change)
}

impl Policies {
    /// Returns a manifest's pull count and last pull time, including the pulls that this node has buffered but not yet
    /// written.
    pub fn pulls_of(
        &self,
        view: &dyn MetadataView,
        repository: &RepositoryName,
        digest: Digest,
    ) -> std::result::Result<LastPull, ViewError> {
        let stored = resource::get::<Pulls>(view, &image_name(repository, &digest))?
            .map(|stored| stored.body);
        Ok(self
            .pulls
            .complete(&(repository.clone(), digest), stored.unwrap_or_default()))
    }

    /// Returns [`Policies::pulls_of`] for an image and for each platform manifest below it. A client may pull a platform
    /// directly by its digest, and the image is then in use too.
    pub fn pulls_with_platforms(
        &self,
        view: &dyn MetadataView,
        repository: &RepositoryName,
        digest: Digest,
    ) -> std::result::Result<Vec<LastPull>, ViewError> {
        let parts = parts(view, repository, digest)?.into_iter();
        parts
            .map(|part| self.pulls_of(view, repository, part))
            .collect()
    }

    pub(crate) async fn record_pulls(self: Arc<Self>, work: Shutdown) {
        // A change wakes the loop instead of cancelling it, because a cancelled write would lose its pulls.
        let (interval, owner) = (
            self.options.map(|all| all.pull_interval),
            Arc::downgrade(&self),
        );
        let is_following = AtomicBool::new(false);
        interval.follow(move |_| {
            if is_following.swap(true, Ordering::Relaxed)
                && let Some(policies) = owner.upgrade()
            {
                policies.pulls.is_due.notify_one();
            }
        });
        let mut job = Job::new(&work, "pull-times", "record pulls", *interval.get())
            .retrying(RETRY, RETRY)
            .needing_quorum(metadata::log::quorum(&self.local.log));
        loop {
            drop(tokio::time::timeout(*interval.get(), self.pulls.is_due.notified()).await);
            job.run_next_in(Duration::ZERO);
            while let Some(Err(_)) = job.run(self.record_pending(None)).await {}
        }
    }

    /// Writes the pulls of images that were not in use, without waiting for the interval.
    pub(crate) async fn record_first_pulls(self: Arc<Self>) {
        loop {
            self.pulls.has_unchecked.notified().await;
            let images = std::mem::take(&mut *self.pulls.unchecked.lock());
            let recent_ms = self.clock.unix_ms().saturating_sub(RECENT_MS);
            let idle = self.local.scan(move |view| {
                let mut idle = Vec::new();
                for image in images {
                    let known = resource::get::<Pulls>(view, &image_name(&image.0, &image.1))?;
                    if known
                        .is_none_or(|known| known.body.count == 0 || known.body.unix_ms < recent_ms)
                    {
                        idle.push(image);
                    }
                }
                Ok(idle)
            });
            // After a failure the pulls stay in the buffer, and the periodic job reports the cause.
            if let Ok(idle) = idle.await
                && !idle.is_empty()
            {
                drop(self.record_pending(Some(idle)).await);
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Writes the buffered pulls of the images in `only`, or of all images.
    async fn record_pending(&self, only: Option<Vec<Image>>) -> Result<()> {
        if !self.local.log.has_quorum() {
            return Err(MirrorError::Unavailable(LogError::QuorumLost.to_string()));
        }
        let pulled = self.pulls.take(only);
        for (number, batch) in pulled.chunks(BATCH).enumerate() {
            if let Err(error) = self.record(batch).await {
                self.pulls.put_back(&pulled[number * BATCH..]);
                return Err(error);
            }
        }
        Ok(())
    }

    /// Returns the time since which the cluster has recorded pulls. If none is stored yet, it is initialized to the
    /// current time.
    pub(crate) async fn pulls_known_since(&self) -> Result<Stamp> {
        if let Some(since) = self.local.look(known_since)? {
            return Ok(since);
        }
        let now = LastPull {
            unix_ms: self.clock.unix_ms(),
            count: 0,
            log_time_ms: Some(self.local.look(query::time)?.0.0),
        };
        if !DryRun::is_active() {
            let put = resource::put::<PullsSince>(SINGLETON, now, Some(ABSENT))?;
            drop(self.local.propose(put).await?);
        }
        Ok(stamp(now))
    }

    async fn record(&self, pulled: &[(Image, LastPull)]) -> Result<()> {
        self.pulls_known_since().await?;
        for attempt in 1..=ATTEMPTS {
            let mut change = self.local.look(|view| Ok(plan(view, pulled)))??;
            // The last attempt overwrites concurrent updates. That may lose a few counts, but it saves the pull times
            // that retention depends on.
            if attempt == ATTEMPTS {
                change.puts.iter_mut().for_each(|put| put.expected = None);
            }
            if change.puts.is_empty()
                || self
                    .local
                    .propose(Command::ChangeResources(change))
                    .await?
                    .is_ok()
            {
                break;
            }
            self.local.barrier().await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use metadata::testing::images::Images;

    use super::*;

    #[test]
    fn a_pull_is_counted_once_before_during_and_after_its_write() {
        let (state, name) = (State::default(), RepositoryName::parse("app").unwrap());
        let image = (name, Images::digest("image"));
        let count = |stored| state.complete(&image, stored).count;
        state.note(&image.0, image.1, true, 7);
        assert_eq!(count(LastPull::default()), 1);
        let failed = state.take(None);
        assert_eq!(count(LastPull::default()), 1);
        state.put_back(&failed);
        assert_eq!(count(LastPull::default()), 1);
        let written = state.take(Some(vec![image.clone()]))[0].1;
        assert_eq!([count(LastPull::default()), count(written)], [1, 1]);
    }
}
