//! Tracks when each manifest was last pulled, and by whom. Each node buffers its pulls in memory and writes them to the
//! log in batches.

mod records;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use metadata::age::Stamp;
use metadata::command::Command;
use metadata::log::LogError;
use metadata::policy::{Pulls, image_name};
use metadata::pullers::PULLERS_MAX;
use metadata::pulls::{parts, stamp};
use metadata::resource::{ABSENT, SINGLETON};
use metadata::view::{MetadataView, ViewError};
use metadata::{query, resource};
use oci::{Digest, RepositoryName};
use parking_lot::{Mutex, MutexGuard};
use proto::resource::LastPull;
use registry::content::{ContentError, Result};
use runtime::{DryRun, Job, Shutdown};
use tokio::sync::Notify;

use self::records::{Image, Pulled, Unstored, is_urgent, merged, plan};
use crate::Policies;

/// Once this many images have buffered pulls, the node writes the pulls to the log without waiting for the next
/// interval.
const EARLY: usize = 10_000;
/// The maximum number of images with buffered pulls. Pulls of further images are dropped, which should happen only
/// while the log is unavailable.
const PENDING_MAX: usize = 100_000;
const RETRY: Duration = Duration::from_secs(5);
/// The pause after a write that did not wait for the interval, which bounds the number of log entries.
const PAUSE: Duration = Duration::from_millis(250);
/// How long a node that is stopping waits for its last write.
const LAST_WRITE: Duration = Duration::from_secs(1);
const BATCH: usize = 1000;
/// How long the pulls of an image stay in the buffer while the image is not stored.
const UNSTORED_MAX_MS: u64 = 3_600_000;
/// The maximum number of attempts to write a batch. A write is rejected if another node has updated the same counts in
/// the meantime.
const ATTEMPTS: usize = 10;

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
    pending: Mutex<HashMap<Image, Pulled>>,
    /// The pulls that have left `pending` since the last interval began. A reader whose view is older than their write
    /// would otherwise find them in neither place.
    taken: Mutex<HashMap<Image, LastPull>>,
    is_due: Notify,
    /// The images that got their first pull, or a new puller, in this interval. They have not been checked yet for
    /// whether they need an immediate write.
    unchecked: Mutex<Vec<Image>>,
    has_unchecked: Notify,
}

impl State {
    fn pending(&self) -> MutexGuard<'_, HashMap<Image, Pulled>> {
        self.pending.lock()
    }

    /// Buffers one pull. For a HEAD request, `is_counted` is false. Such a request updates the time of the last pull
    /// but not the count, because clients send a HEAD before each GET.
    pub(crate) fn note(
        &self,
        repository: &RepositoryName,
        digest: Digest,
        account: Option<&str>,
        is_counted: bool,
        unix_ms: u64,
    ) {
        let pull = LastPull {
            unix_ms,
            count: is_counted.into(),
            log_time_ms: None,
        };
        if self.add(
            (repository.clone(), digest),
            pull,
            account.map(|name| (name, unix_ms)),
        ) && is_counted
        {
            let mut unchecked = self.unchecked.lock();
            if unchecked.len() < PENDING_MAX {
                unchecked.push((repository.clone(), digest));
            }
            self.has_unchecked.notify_one();
        }
    }

    /// Removes the pulls of the images in `only`, or of all images, from the buffer so that they can be written.
    fn take(&self, only: Option<Vec<Image>>) -> Vec<(Image, Pulled)> {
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
        taken.extend(
            pulled
                .iter()
                .map(|(image, pulled)| (image.clone(), pulled.last)),
        );
        pulled
    }

    /// Returns pulls that were not written to the buffer.
    fn put_back<'a>(&self, pulled: impl IntoIterator<Item = &'a (Image, Pulled)>) {
        for (image, pull) in pulled {
            let accounts = pull.accounts.iter().map(|(name, ms)| (name.as_str(), *ms));
            self.add(image.clone(), pull.last, accounts);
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
            .chain(pending.get(image).map(|pulled| &pulled.last))
            .copied()
            .fold(stored, merged)
    }

    /// Returns true if the buffer had no counted pull of the image before, or none by one of these accounts.
    fn add<'a>(
        &self,
        image: Image,
        pull: LastPull,
        accounts: impl IntoIterator<Item = (&'a str, u64)>,
    ) -> bool {
        let mut pending = self.pending();
        if pending.len() >= PENDING_MAX && !pending.contains_key(&image) {
            return true;
        }
        let count = pending.len();
        let known = pending.entry(image).or_default();
        let mut is_new = known.last.count == 0;
        known.last = merged(known.last, pull);
        for (account, unix_ms) in accounts {
            if known.accounts.len() < PULLERS_MAX
                && known.accounts.iter().all(|(name, _)| name != account)
            {
                known.accounts.push((account.to_owned(), unix_ms));
                is_new = true;
            }
        }
        if count < EARLY && pending.len() == EARLY {
            self.is_due.notify_one();
        }
        is_new
    }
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

    /// Writes the pulls of images that were not in use, or that have a new puller, without waiting for the interval.
    pub(crate) async fn record_first_pulls(self: Arc<Self>) {
        loop {
            self.pulls.has_unchecked.notified().await;
            let images = std::mem::take(&mut *self.pulls.unchecked.lock());
            let (policies, now_ms) = (self.clone(), self.clock.unix_ms());
            let idle = self.local.scan(move |view| {
                let mut idle = Vec::new();
                for image in images {
                    let pulled = policies.pulls.pending().get(&image).cloned();
                    if is_urgent(view, &image, &pulled.unwrap_or_default(), now_ms)? {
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

    /// Writes the buffered pulls when the node stops, so that a restart does not lose them.
    pub(crate) async fn record_last_pulls(self: Arc<Self>, work: Shutdown) {
        work.token().cancelled().await;
        drop(tokio::time::timeout(LAST_WRITE, self.record_pending(None)).await);
    }

    /// Writes the buffered pulls of the images in `only`, or of all images.
    async fn record_pending(&self, only: Option<Vec<Image>>) -> Result<()> {
        if !self.local.log.has_quorum() {
            return Err(ContentError::Unavailable(LogError::QuorumLost.to_string()));
        }
        let pulled = self.pulls.take(only);
        let since_ms = self.clock.unix_ms().saturating_sub(UNSTORED_MAX_MS);
        // The limit keeps deferred pulls from filling the buffer, which would start the next write at once.
        let mut room = BATCH;
        for (number, batch) in pulled.chunks(BATCH).enumerate() {
            let unstored = self.record(batch).await.inspect_err(|_| {
                self.pulls.put_back(&pulled[number * BATCH..]);
            })?;
            // A pull-through cache serves a manifest before it has stored it, and the pull that fills the cache would
            // otherwise be lost.
            let recent = unstored
                .into_iter()
                .filter(|(_, pull)| pull.last.unix_ms > since_ms);
            let deferred = Vec::from_iter(recent.take(room));
            room -= deferred.len();
            self.pulls.put_back(deferred);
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

    /// Writes the pulls of stored images, and returns the others.
    async fn record<'a>(&self, pulled: &'a [(Image, Pulled)]) -> Result<Unstored<'a>> {
        self.pulls_known_since().await?;
        let mut unstored = Vec::new();
        for attempt in 1..=ATTEMPTS {
            let mut change;
            (change, unstored) = self.local.look(|view| Ok(plan(view, pulled)))??;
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
        Ok(unstored)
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
        state.note(&image.0, image.1, None, true, 7);
        assert_eq!(count(LastPull::default()), 1);
        let failed = state.take(None);
        assert_eq!(count(LastPull::default()), 1);
        state.put_back(&failed);
        assert_eq!(count(LastPull::default()), 1);
        let written = state.take(Some(vec![image.clone()]))[0].1.last;
        assert_eq!([count(LastPull::default()), count(written)], [1, 1]);
    }
}
