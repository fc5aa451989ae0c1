//! Garbage waits out a trash period where it is, so that a state which needs it can still read it. Then the leader deletes it.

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
/// A store takes a moment to notice the space that the reserve has freed.
const ROOM_ATTEMPTS: u32 = 10;
const ROOM_PAUSE: Duration = Duration::from_secs(1);
const LEFT_SHOWN: usize = 10;

/// Which objects of the trash a pass deletes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Pass {
    Due,
    /// The same, but only while some deletes succeed. A store that refuses them all then costs few requests.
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
            // While its upload is recorded, a streamed object can still get a digest.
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

    /// A job of its own, so that an object that cannot be deleted costs no listing.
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

    /// Deletes all garbage without the trash period, and says what is left.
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
                error @ (BucketError::Store(_) | BucketError::Timeout | BucketError::Failing(_)),
            ) => {
                sweep.error = error.to_string();
                self.trash_due_ms.store(now.0 + 1, Ordering::Relaxed);
                self.count_left(&mut sweep)?;
            }
            Err(error) => return Err(error),
        }
        // So that pushes work when this returns, if there is room now.
        drop(self.fill_reserve().await);
        // An earlier failure is tested again only later, so it counts only if the sweep has failed too.
        let is_failing = !sweep.error.is_empty() && self.failures.require_none().is_err();
        sweep.refuses_pushes = is_failing || self.require_room().is_err();
        self.trash_now.notify_one();
        Ok(sweep)
    }

    fn trash_page(&self, after: &mut Option<String>) -> Result<Vec<Stored<TrashedObject>>> {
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

    /// An object that cannot be deleted fails the pass, and holds up no other.
    async fn empty_trash(&self, pass: Pass, sweep: &mut BucketSweep) -> Result<()> {
        let _turn = self.deleting.lock().await;
        let (mut after, mut outcome) = (None, Ok(()));
        while self.is_leased() {
            let (mut page, (now, _)) = (self.trash_page(&mut after)?, self.look(query::time)?);
            if page.is_empty() {
                break;
            }
            let ttl_ms = if pass == Pass::All {
                0
            } else {
                self.upkeep.trash_ttl_ms
            };
            let due_ms = self.trash_due_ms.load(Ordering::Relaxed);
            page.retain(|one| {
                let since_ms = one.body.since_ms;
                since_ms.saturating_add(ttl_ms) <= now.0 || since_ms < due_ms
            });
            if page.is_empty() {
                continue;
            }
            self.prepare_deletes().await?;
            let keys = Vec::from_iter(page.iter().map(|one| one.name.clone()));
            let (gone, deleted) = self.delete_each(keys, pass != Pass::Retry).await;
            page.retain(|one| gone.contains(&one.name));
            self.forget(&gone).await?;
            sweep.deleted_objects += page.len() as u64;
            sweep.deleted_bytes += page.iter().map(|one| one.body.size_bytes).sum::<u64>();
            outcome = outcome.and(deleted);
            if !gone.is_empty() {
                self.reserve.look_again();
            } else if pass == Pass::Retry {
                break;
            }
        }
        outcome
    }

    /// Fences every copy that does not know these objects to be garbage, and makes the journal know it.
    async fn prepare_deletes(&self) -> Result<()> {
        let mut attempts = 0;
        loop {
            let announce = async {
                self.beat(|_| {}).await?;
                self.flush().await
            };
            match announce.await {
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

    /// Returns the keys that are gone, and the first failure. Unless it `tries_all`, it ends when several in a row have failed.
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
        // A proxy may confirm deletes that it does not pass on.
        if let Some(key) = gone.first()
            && self
                .store
                .client
                .objects
                .head(&self.store.path(key))
                .await
                .is_ok()
        {
            let message = format!("the bucket still has {key} after deleting it");
            return (Vec::new(), Err(BucketError::Failing(message)));
        }
        (gone, outcome)
    }

    pub(crate) async fn delete(&self, key: &str) -> Result<()> {
        let (client, path) = (&self.store.client, self.store.path(key));
        match client.objects.delete(&path).await {
            // A proxy without its backend says that too.
            Err(error @ Error::NotFound { .. }) => match Box::pin(client.read(&path, 0)).await {
                Err(read) if Failure::of(&read) == Failure::Absent => Ok(()),
                _ => Err(error.into()),
            },
            outcome => Ok(outcome?),
        }
    }
}
