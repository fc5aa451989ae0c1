//! Deletes garbage objects after a delay. During the delay an object keeps its key, so that a cluster with older
//! metadata can still read it.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use metadata::bucket::{Streamed, Trash};
use metadata::command::{ChangeResources, Command};
use metadata::log::LogError;
use metadata::resource::Stored;
use metadata::{log, query, resource};
use object_store::{Error, ObjectMeta, ObjectStoreExt as _};
use objects::Failure;
use proto::admin::BucketSweep;
use proto::resource::TrashedObject;
use runtime::{Job, Shutdown};

use crate::upload::Uploads;
use crate::walk::Walk;
use crate::{Bucket, BucketError, Result, keys};

const RETRY: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(60));
const BATCH: usize = 256;
const AT_ONCE: usize = 8;
/// The number of retries of a write after freeing the reserve. A store may take a moment to notice the freed space.
const ROOM_ATTEMPTS: u32 = 10;
const ROOM_PAUSE: Duration = Duration::from_secs(1);
const LEFT_SHOWN: usize = 10;

/// Selects which objects in the trash are deleted.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Pass {
    Due,
    /// Like `Due`, but stops when a whole batch of deletes fails. A store that refuses all deletes then gets only a few
    /// requests.
    Retry,
    All,
}

impl Bucket {
    pub(crate) async fn fill_trash(&self, listed: Vec<ObjectMeta>) -> Result<()> {
        let (mut puts, since_ms) = (Vec::new(), self.look(query::time)?.0.0);
        for ObjectMeta {
            location: path,
            size: size_bytes,
            ..
        } in listed
        {
            let (key, upload) = (self.store.key(&path), format!("{path} "));
            // Skip objects whose multipart upload is still recorded. Such an object may still be registered as the
            // content of a blob.
            if self.look(|view| {
                Ok(keys::is_garbage(view, &key)?
                    && resource::list::<Uploads>(view, &upload, None, 1)?.is_empty()
                    && resource::get::<Trash>(view, &key)?.is_none())
            })? {
                let trashed = TrashedObject {
                    since_ms,
                    size_bytes,
                };
                puts.push(resource::put_command::<Trash>(&key, trashed, None)?);
            }
        }
        if !puts.is_empty() {
            self.propose(Command::ChangeResources(ChangeResources {
                puts,
                deletes: Vec::new(),
            }))
            .await?;
        }
        Ok(())
    }

    /// Periodically empties the trash. This is separate from the job that finds garbage, so that retrying a failed
    /// delete does not list the whole bucket again.
    pub(crate) async fn tend_trash(self: Arc<Self>, interval: Duration, work: Shutdown) {
        let mut job = Job::new(
            &work,
            "bucket-trash",
            "delete the bucket's garbage",
            interval,
        )
        .on_leader(log::leading(&self.log))
        .woken_by(self.trash_now.clone())
        .retrying(RETRY.0, RETRY.1)
        .delayed();
        let mut last_whole = None::<tokio::time::Instant>;
        loop {
            let step = async {
                let is_retry = last_whole.is_some_and(|at| at.elapsed() < interval);
                if !is_retry {
                    last_whole = Some(tokio::time::Instant::now());
                }
                let pass = if is_retry { Pass::Retry } else { Pass::Due };
                self.empty_trash(pass, &mut BucketSweep::default()).await
            };
            if let Some(Ok(())) = job.run(step).await {
                last_whole = None;
            }
        }
    }

    /// Deletes all garbage without the usual delay, and reports which objects could not be deleted.
    pub async fn sweep_now(&self) -> Result<BucketSweep> {
        let mut sweep = BucketSweep::default();
        self.barrier().await?;
        if !self.is_leased() {
            return Ok(sweep);
        } else if !self.log.is_leader() {
            return Err(LogError::NoLeader.into());
        }
        self.claim().await?;
        self.walk(Walk::Sweep).await?;
        let (now, _) = self.look(query::time)?;
        match self.empty_trash(Pass::All, &mut sweep).await {
            Ok(()) => {}
            Err(
                error @ (BucketError::Store(_)
                | BucketError::Timeout
                | BucketError::Failing(_)
                | BucketError::NotFreed(_)
                | BucketError::OverQuota),
            ) => {
                sweep.error = error.to_string();
                self.trash_due_ms.store(now.0 + 1, Ordering::Relaxed);
                self.count_left(&mut sweep)?;
                if error.is_full()
                    || matches!(error, BucketError::OverQuota | BucketError::NotFreed(_))
                {
                    // The journal may need these objects, so the operator must not be told to remove them by hand.
                    sweep.left.clear();
                }
            }
            Err(error) => return Err(error),
        }
        // Recreate the reserve now if there is space, so that pushes are accepted as soon as this function returns.
        drop(self.fill_reserve().await);
        // A recorded failure may be out of date, because the failed request may not have been retried yet. Report such
        // a failure only if this sweep has failed too.
        let is_failing = !sweep.error.is_empty() && self.failures.require_none().is_err();
        sweep.refuses_pushes = is_failing || self.require_room().is_err();
        self.trash_now.notify_one();
        Ok(sweep)
    }

    pub(crate) fn trash_page(
        &self,
        after: &mut Option<String>,
    ) -> Result<Vec<Stored<TrashedObject>>> {
        let page = self.look(|view| resource::list::<Trash>(view, "", after.as_deref(), BATCH))?;
        *after = page.last().map(|last| last.name.clone());
        Ok(page)
    }

    fn count_left(&self, sweep: &mut BucketSweep) -> Result<()> {
        let mut after = None;
        loop {
            for Stored { name, body, .. } in self.trash_page(&mut after)? {
                sweep.left_objects += 1;
                sweep.left_bytes += body.size_bytes;
                if sweep.left.len() < LEFT_SHOWN {
                    sweep.left.push(format!("{}/{name}", self.store.url));
                }
            }
            if after.is_none() {
                return Ok(());
            }
        }
    }

    /// Deletes the objects in the trash that `pass` selects. If one object cannot be deleted, the others are still
    /// tried and the error is returned at the end.
    async fn empty_trash(&self, pass: Pass, sweep: &mut BucketSweep) -> Result<()> {
        let _turn = self.deleting.lock().await;
        let ttl_ms = if pass == Pass::All {
            0
        } else {
            self.upkeep.trash_ttl_ms
        };
        let (now, _) = self.look(query::time)?;
        let due_ms = self.trash_due_ms.load(Ordering::Relaxed);
        let is_due = |one: &Stored<TrashedObject>| {
            let since_ms = one.body.since_ms;
            since_ms.saturating_add(ttl_ms) <= now.0 || since_ms < due_ms
        };
        // A retry does not try to free a bucket that is over its quota, because each attempt loads the whole journal.
        let (mut after, mut outcome, mut may_free) = (None, Ok(()), pass != Pass::Retry);
        while self.is_leased() {
            let mut page = self.trash_page(&mut after)?;
            if page.is_empty() {
                break;
            }
            page.retain(is_due);
            if page.is_empty() {
                continue;
            }
            match self.prepare_deletes().await {
                Err(error) if error.is_full() && may_free => {
                    Box::pin(self.delete_over_quota(&is_due, sweep)).await?;
                    (after, may_free) = (None, false);
                    continue;
                }
                prepared => prepared?,
            }
            let (count, deleted) = self
                .delete_trashed(page, pass != Pass::Retry, sweep)
                .await?;
            outcome = outcome.and(deleted);
            if count == 0 && pass == Pass::Retry {
                break;
            }
        }
        outcome
    }

    /// Deletes `objects` from the bucket, and removes their records from the trash. Returns the number of deleted
    /// objects and the store's first error. `tries_all` has the same meaning as in [`Bucket::delete_each`].
    pub(crate) async fn delete_trashed(
        &self,
        mut objects: Vec<Stored<TrashedObject>>,
        tries_all: bool,
        sweep: &mut BucketSweep,
    ) -> Result<(usize, Result<()>)> {
        let keys = Vec::from_iter(objects.iter().map(|one| one.name.clone()));
        let (gone, deleted) = self.delete_each(keys, tries_all).await;
        objects.retain(|one| gone.contains(&one.name));
        self.forget(&gone).await?;
        sweep.deleted_objects += objects.len() as u64;
        sweep.deleted_bytes += objects.iter().map(|one| one.body.size_bytes).sum::<u64>();
        if !gone.is_empty() {
            self.reserve.look_again();
        }
        Ok((gone.len(), deleted))
    }

    /// Writes a heartbeat and the latest metadata before objects are deleted. The heartbeat fences clones of the
    /// cluster that may still use the objects. Saving the metadata ensures that a cluster restored from the bucket does
    /// not need the objects.
    pub(crate) async fn announce_deletes(&self) -> Result<()> {
        self.beat(|_| {}).await?;
        self.flush().await
    }

    /// Like [`Bucket::announce_deletes`], but frees the reserve if the bucket is full.
    async fn prepare_deletes(&self) -> Result<()> {
        let mut attempts = 0;
        loop {
            match self.announce_deletes().await {
                Err(error) if error.is_full() && attempts < ROOM_ATTEMPTS => {
                    self.spend_reserve().await.map_err(|_| error)?;
                    tokio::time::sleep(ROOM_PAUSE).await;
                    attempts += 1;
                }
                outcome => return outcome,
            }
        }
    }

    async fn forget(&self, keys: &[String]) -> Result<()> {
        let mut deletes = Vec::new();
        for key in keys {
            deletes.push(resource::delete_command::<Trash>(key, None));
            let record = self.look(|view| keys::record_of(view, key))?;
            deletes.extend(record.map(|one| resource::delete_command::<Streamed>(&one.name, None)));
        }
        if !deletes.is_empty() {
            let puts = Vec::new();
            self.propose(Command::ChangeResources(ChangeResources { puts, deletes }))
                .await?;
        }
        Ok(())
    }

    /// Deletes `keys`, and returns the deleted keys and the first error. Unless `tries_all` is true, it stops when a
    /// whole batch of deletes has failed.
    pub(crate) async fn delete_each(
        &self,
        keys: Vec<String>,
        tries_all: bool,
    ) -> (Vec<String>, Result<()>) {
        let (mut gone, mut outcome) = (Vec::new(), Ok(()));
        for keys in keys.chunks(AT_ONCE) {
            let before = gone.len();
            let mut deletes = Vec::new();
            for key in keys {
                deletes.push(self.delete(key));
            }
            for (key, deleted) in keys.iter().zip(join_all(deletes).await) {
                match deleted {
                    Ok(()) => gone.push(key.clone()),
                    Err(error) => {
                        let message = format!("failed to delete {key}: {error}");
                        outcome = outcome.and(Err(BucketError::Failing(message)));
                    }
                }
            }
            if gone.len() == before && !tries_all {
                break;
            }
        }
        // Check that one object is really gone, because a proxy may acknowledge deletes without forwarding them.
        if let Some(key) = gone.first()
            && self
                .store
                .client
                .objects
                .head(&self.store.path(key))
                .await
                .is_ok()
        {
            let message =
                format!("the bucket still has {key}, although that object was just deleted");
            return (Vec::new(), Err(BucketError::Failing(message)));
        }
        (gone, outcome)
    }

    pub(crate) async fn delete(&self, key: &str) -> Result<()> {
        let (client, path) = (&self.store.client, self.store.path(key));
        match client.objects.delete(&path).await {
            // A proxy that has lost its backend may also respond with 404, so confirm with a read that the object is
            // gone.
            Err(error @ Error::NotFound { .. }) => match Box::pin(client.read(&path, 0)).await {
                Err(read) if Failure::of(&read) == Failure::Absent => Ok(()),
                _ => Err(error.into()),
            },
            outcome => Ok(outcome?),
        }
    }
}
