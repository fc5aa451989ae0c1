//! Unlinks the copies of this node that the state does not count (the unlink rule, protocols.md section 6.2).
//!
//! Two ways lead here, and neither has to be reliable. The state keeps a short history of deleted blobs: following it
//! finds what has just been deleted, whoever led and however this node got the state. A walk over all blobs of the node
//! finds everything else: it begins when the node starts, is repeated from time to time, and starts early when the
//! history may not reach back to where this node left it, as after the installation of a snapshot, and on an edge when
//! the rules of placement changed. Both ask the blob store, which asks the state under the lock of the digest.

use std::collections::BTreeSet;
use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures::StreamExt as _;
use metadata::apply::DELETED_TTL_MS;
use metadata::ids::{LogIndex, LogTime};
use metadata::placement::PlacementRules;
use metadata::query;
use oci::Digest;
use parking_lot::{Mutex, MutexGuard};
use runtime::Age as _;
use runtime::Job;
use storage::blob::{self, Unlink, WalkCursor};
use storage::failpoints::blob_hit;

use super::GcError;
use crate::Registry;
use crate::sessions::ticket_of_name;

/// Blobs or files looked at before a pause.
const PAGE: usize = 256;

/// Copies unlinked at the same time: they share the syncs of the index and of the file system's journal. While this
/// node has clients they go one by one: nobody waits for them.
const UNLINKS_AT_ONCE: usize = 8;

/// The trash is looked at once in so many intervals: emptying lists it.
const TRASH_INTERVALS: u32 = 6;

/// What the sweeper remembers. Nothing of it survives a restart: the first walk makes up for it.
#[derive(Default)]
struct Progress {
    /// How far the history of deleted blobs was followed.
    followed: Option<(LogIndex, Digest)>,
    /// The log time of the state at the last look at the history; `None` before the first.
    seen: Option<LogTime>,
    /// The revision of the rules by which an edge last began to look through its cache.
    rules: Option<LogIndex>,
    walk: Option<Walk>,
    walked_at: Option<Instant>,
    emptied_at: Option<Instant>,
}

/// Blobs whose file could not be removed. Those beyond a page wait for the next walk.
#[derive(Default)]
pub(super) struct Stuck(Mutex<BTreeSet<Digest>>);

impl Stuck {
    fn add(&self, digest: Digest) {
        let mut stuck = self.lock();
        if stuck.len() < PAGE {
            stuck.insert(digest);
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeSet<Digest>> {
        self.0.lock()
    }
}

/// A walk under way: over the blobs, then over the directories.
enum Walk {
    /// Behind this one.
    Blobs(Option<Digest>),
    /// From here on.
    Files(Option<WalkCursor>),
}

pub(super) fn start(registry: &Arc<Registry>) {
    let (swept, work) = (Arc::downgrade(registry), registry.shutdown.clone());
    let progress = Arc::new(tokio::sync::Mutex::new(Progress::default()));
    let interval = registry.options.map(|options| options.gc.interval);
    let sweeps = interval.rerun(move |interval| {
        let mut job = Job::new(&work, "gc-sweep", "sweep blobs", *interval).steady();
        let (swept, progress) = (swept.clone(), progress.clone());
        async move {
            while job.wait().await
                && let Some(registry) = swept.upgrade()
            {
                job.run(registry.sweep(&mut *progress.lock().await)).await;
            }
        }
    });
    registry.shutdown.background("sweep blobs", sweeps);
}

impl Registry {
    /// Removes this node's files of deleted blobs, and empties its trash.
    pub async fn free_space(&self) -> Result<(), GcError> {
        self.gc_barrier().await?;
        let mut progress = Progress::default();
        while self.follow_history(&mut progress).await? {}
        // A file that an earlier run could not remove has no record any more, so the history does not find it.
        let retried = self.retry_stuck().await;
        let far_future = self.shutdown.clock().wall() + Duration::from_secs(u32::MAX.into());
        while self.blobs.empty_trash(far_future, PAGE).await?.files == PAGE as u64 {}
        retried
    }

    /// Everything that is due, and then the files that could not be removed before.
    async fn sweep(&self, progress: &mut Progress) -> Result<(), GcError> {
        let mut started = runtime::now();
        while self.sweep_once(progress).await? {
            // As long as it works it rests, so that requests have at least half of the disk.
            tokio::time::sleep(started.age()).await;
            started = runtime::now();
        }
        self.retry_stuck().await
    }

    async fn retry_stuck(&self) -> Result<(), GcError> {
        let mut outcome = Ok(());
        let stuck = self.gc.stuck.lock().clone();
        for digest in stuck {
            let retried = async {
                self.sweep_blob(&digest).await?;
                // A failed unlink leaves the file without its record. If the state knows the blob, the walk decides.
                if !self.awaits_offer().await
                    && self.gc_look(|view| query::blob(view, &digest))?.is_none()
                {
                    self.blobs.discard_orphan(&digest).await?;
                }
                self.gc.stuck.lock().remove(&digest);
                Ok(())
            };
            outcome = outcome.and(retried.await);
        }
        outcome
    }

    /// Whether there is more to do at once.
    async fn sweep_once(&self, progress: &mut Progress) -> Result<bool, GcError> {
        if self.awaits_offer().await {
            return Ok(false);
        }
        if self.follow_history(progress).await? {
            return Ok(true);
        }
        self.follow_rules(progress).await?;
        let options = &self.options.get().gc;
        let is_over = |at: Option<Instant>, after: Duration| at.is_none_or(|at| at.age() >= after);
        if progress.walk.is_none() && is_over(progress.walked_at, options.walk_interval) {
            progress.walk = Some(Walk::Blobs(None));
        }
        if let Some(walk) = &mut progress.walk {
            if self.walk(walk).await? {
                progress.walk = None;
                progress.walked_at = Some(runtime::now());
                self.gc.activity.walks.fetch_add(1, Ordering::Relaxed);
            }
            return Ok(true);
        }
        if is_over(progress.emptied_at, options.interval * TRASH_INTERVALS) {
            let gone = self
                .blobs
                .empty_trash(self.shutdown.clock().wall(), PAGE)
                .await?;
            if gone.files == PAGE as u64 {
                return Ok(true);
            }
            progress.emptied_at = Some(runtime::now());
        }
        Ok(false)
    }

    /// A page of what was deleted since the last look.
    async fn follow_history(&self, progress: &mut Progress) -> Result<bool, GcError> {
        let followed = progress.followed;
        let (page, now) = self.gc_look(|view| {
            let page = query::deleted_blobs(view, followed, PAGE)?;
            Ok((page, query::time(view)?.0))
        })?;
        // What was deleted and forgotten between two looks, for a snapshot was installed or this node slept, is found by
        // a walk, which starts over if one is under way.
        if let Some(seen) = progress.seen
            && seen.plus_ms(DELETED_TTL_MS) <= now
        {
            progress.walk = Some(Walk::Blobs(None));
        }
        progress.seen = Some(now);
        if let Some(last) = page.last() {
            // Behind them even when one fails: that one is retried by itself.
            progress.followed = Some((last.record.deleted_index, last.digest));
        }
        self.sweep_blobs(page.iter().map(|deleted| deleted.digest).collect())
            .await?;
        Ok(page.len() == PAGE)
    }

    /// What an edge has in its cache may have to leave when the rules change. They hold for a blob once its links are
    /// counted anew.
    async fn follow_rules(&self, progress: &mut Progress) -> Result<(), GcError> {
        let rules = self.gc_look(PlacementRules::load)?;
        let is_new = rules.recount.is_none() && progress.rules != Some(rules.revision);
        if is_new && self.replication.cache().is_open().await {
            progress.rules = Some(rules.revision);
            progress.walk = Some(Walk::Blobs(None));
        }
        Ok(())
    }

    /// A piece of a walk; whether that was the last one.
    async fn walk(&self, walk: &mut Walk) -> Result<bool, GcError> {
        match walk {
            Walk::Blobs(after) => {
                let page = self.blobs.list(after.as_ref(), PAGE).await?;
                *after = page.last().map(|stat| stat.digest);
                if page.len() < PAGE {
                    *walk = Walk::Files(None);
                }
                // One that is counted only loses pins that protect nothing any more.
                self.sweep_blobs(page.iter().map(|stat| stat.digest).collect())
                    .await?;
                Ok(false)
            }
            Walk::Files(after) => {
                let found = self.blobs.walk(after.as_ref(), PAGE).await?;
                after.clone_from(&found.next);
                self.discard(&found).await;
                Ok(found.next.is_none())
            }
        }
    }

    /// The unlink rule (protocols.md section 6.2), which holds as long as the state never goes back. After a power cut
    /// it does: pins are removed durably, while the state that allowed it may not have reached the disk. So nothing is
    /// unlinked before this process has passed a barrier once; what it applies then is newer than all it ever applied.
    ///
    /// An edge keeps more than the rule asks for.
    pub(crate) async fn unlink_if_unneeded(&self, digest: &Digest) -> Result<Unlink, GcError> {
        if self.awaits_offer().await {
            return Ok(Unlink::Needed);
        }
        self.see_newest_state().await?;
        match self.replication.cache().keeps(digest).await? {
            true => Ok(Unlink::Needed),
            false => self.unlink_uncounted(digest).await,
        }
    }

    /// The rule alone: for what is of no use to a cache either.
    pub(crate) async fn unlink_uncounted(&self, digest: &Digest) -> Result<Unlink, GcError> {
        self.see_newest_state().await?;
        Ok(self.replication.cache().unlink(digest).await?)
    }

    async fn see_newest_state(&self) -> Result<(), GcError> {
        let barrier = || self.gc_barrier();
        self.caught_up.get_or_try_init(barrier).await?;
        Ok(())
    }

    /// Tries all of them, so that one bad file does not hide the others.
    async fn sweep_blobs(&self, digests: Vec<Digest>) -> Result<(), GcError> {
        let is_busy = self.peers.serves_clients(self.log.node_id());
        futures::stream::iter(digests)
            .map(|digest| async move {
                self.sweep_blob(&digest)
                    .await
                    .inspect_err(|_| self.gc.stuck.add(digest))
            })
            .buffer_unordered(if is_busy { 1 } else { UNLINKS_AT_ONCE })
            .fold(Ok(()), |so_far, swept| ready(so_far.and(swept)))
            .await
    }

    async fn sweep_blob(&self, digest: &Digest) -> Result<(), GcError> {
        let Some(stat) = self.blobs.stat(digest).await? else {
            return Ok(());
        };
        blob_hit("sweep_before_unlink")?;
        match self.unlink_if_unneeded(digest).await? {
            Unlink::Removed => {
                let (activity, size_bytes) = (&self.gc.activity, stat.size_bytes);
                activity.removed_blobs.fetch_add(1, Ordering::Relaxed);
                activity
                    .removed_bytes
                    .fetch_add(size_bytes, Ordering::Relaxed);
                tracing::debug!(%digest, size_bytes, "blob unlinked");
            }
            Unlink::Needed | Unlink::Absent => {}
        }
        Ok(())
    }

    /// Removes files that belong to nothing, but for copies that are missing. Uploads are ended by their tickets.
    async fn discard(&self, found: &blob::Walk) {
        for orphan in &found.orphans {
            let digest = &orphan.digest;
            if let Err(error) = self.adopt_or_discard(digest).await {
                tracing::warn!(%digest, %error, "failed to adopt or remove an orphaned blob");
                self.gc.stuck.add(*digest);
            }
        }
        for name in &found.staged {
            if ticket_of_name(name).is_some() {
                continue;
            }
            if let Err(error) = self.blobs.discard_name(name).await {
                tracing::warn!(name, %error, "failed to remove a leftover file");
            }
        }
    }
}
