//! Missing, corrupt and unreadable objects: how they are confirmed, recorded, and written again from any copy on a disk.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::TryStreamExt as _;
use metadata::bucket::{self, Damaged};
use metadata::command::{ChangeResources, Command};
use metadata::view::{MetadataView, ViewError};
use metadata::{log, resource};
use object_store::ObjectStoreExt as _;
use objects::Failure;
use oci::{Digest, Hasher};
use parking_lot::{Mutex, MutexGuard};
use proto::resource::DamagedObject;
use rand::seq::SliceRandom as _;
use runtime::{Backoff, Job, Pacer, Shutdown};

use crate::keys::{self, Object};
use crate::{Bucket, BucketError, Result};

const INTERVAL: Duration = Duration::from_millis(500);
const RECHECK: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(3600));
const PAGE: usize = 256;
const SUSPECTS_MAX: usize = 1024;
const FAILURES_MAX: usize = 3;
/// Missing and corrupt objects that one round looks for.
const SAMPLE: usize = 16;

/// Blobs with the key that a read found wrong, until it is checked.
#[derive(Clone, Default)]
pub(crate) struct Suspects(Arc<Mutex<BTreeMap<Digest, String>>>);

impl Suspects {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<Digest, String>> {
        self.0.lock()
    }

    pub(crate) fn contains(&self, digest: &Digest, key: &str) -> bool {
        self.lock().get(digest).is_some_and(|found| found == key)
    }

    pub(crate) fn add(&self, digest: Digest, key: String) {
        let mut suspects = self.lock();
        if suspects.len() < SUSPECTS_MAX {
            suspects.insert(digest, key);
        }
    }
}

/// Where the search for returned objects stands.
#[derive(Default)]
struct Sample {
    after: Option<Digest>,
    /// The entity tags of those that were read and found damaged, so that each version is downloaded once.
    versions: BTreeMap<Digest, Option<String>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Condition {
    Intact,
    Missing,
    Corrupt,
    /// From this offset on.
    Unreadable(u64),
}

/// A blob's object, as the state has it.
pub(crate) struct Recorded {
    pub(crate) digest: Digest,
    pub(crate) object: Object,
    pub(crate) condition: Condition,
}

impl Recorded {
    pub(crate) fn load(
        view: &dyn MetadataView,
        digest: Digest,
    ) -> std::result::Result<Option<Recorded>, ViewError> {
        let Some(object) = keys::locate(view, &digest)? else {
            return Ok(None);
        };
        let mark = resource::get::<Damaged>(view, &digest.to_string())?.map(|mark| mark.body);
        let condition = match mark.filter(|mark| mark.ticket == object.ticket.as_u64()) {
            None => Condition::Intact,
            Some(mark) if mark.is_corrupt => Condition::Corrupt,
            Some(mark) => mark
                .unreadable_at_bytes
                .map_or(Condition::Missing, Condition::Unreadable),
        };
        Ok(Some(Recorded {
            digest,
            object,
            condition,
        }))
    }
}

impl Bucket {
    /// Reads all of the object. A failure of the store is an error, never a condition.
    pub(crate) async fn examine(&self, recorded: &Recorded, pace: &Pacer) -> Result<Condition> {
        let Recorded { digest, object, .. } = recorded;
        let (client, path, mut offset_bytes) =
            (&self.store.client, self.store.path(&object.key), 0);
        let matches = async {
            // Otherwise each try would download all that comes before the damage.
            if let Condition::Unreadable(at @ 1..) = recorded.condition {
                offset_bytes = at;
                drop(client.read(&path, at).await?);
                offset_bytes = 0;
            }
            let mut stored = client.read(&path, 0).await?;
            if stored.meta.size != object.size_bytes {
                return Ok(false);
            }
            let mut hasher = Hasher::new(digest.algorithm());
            while let Some(chunk) = stored.bytes.try_next().await? {
                hasher.update(&chunk);
                offset_bytes += chunk.len() as u64;
                pace.take(chunk.len() as u64).await;
            }
            Ok(hasher.finish() == *digest)
        };
        match matches.await {
            Ok(true) => Ok(Condition::Intact),
            Ok(false) => Ok(Condition::Corrupt),
            Err(error) => match Failure::of(&error) {
                Failure::Absent => Ok(Condition::Missing),
                Failure::Unreadable => {
                    tracing::warn!(
                        error = objects::describe(&error),
                        "failed to read an object"
                    );
                    Ok(Condition::Unreadable(offset_bytes))
                }
                _ => {
                    self.failures.note_read(*digest, offset_bytes, &error);
                    Err(error.into())
                }
            },
        }
    }

    /// Records the conditions that have changed.
    pub(crate) async fn record(&self, found: Vec<(Recorded, Condition)>) -> Result<()> {
        let mut damaged = Vec::new();
        for (recorded, condition) in found {
            match condition {
                _ if condition == recorded.condition => {}
                Condition::Intact => self.clear_damage(&recorded.digest).await?,
                _ => damaged.push((recorded, condition)),
            }
        }
        if damaged.is_empty() {
            return Ok(());
        }
        // A wrong address has no objects either. A prefix that only lacks a usable owner object is no wrong address.
        match self.claim().await {
            Ok(_) | Err(BucketError::Ownerless | BucketError::OwnerDamaged) => {}
            Err(error) => return Err(error),
        }
        let mut change = ChangeResources {
            puts: Vec::new(),
            deletes: Vec::new(),
        };
        for (Recorded { digest, object, .. }, condition) in damaged {
            tracing::error!(%digest, key = object.key, ?condition, "an object of the bucket is damaged");
            let mark = DamagedObject {
                ticket: object.ticket.as_u64(),
                is_corrupt: condition == Condition::Corrupt,
                unreadable_at_bytes: match condition {
                    Condition::Unreadable(offset_bytes) => Some(offset_bytes),
                    _ => None,
                },
            };
            let put = resource::put_command::<Damaged>(&digest.to_string(), mark, None)?;
            change.puts.push(put);
        }
        self.propose(Command::ChangeResources(change))
            .await
            .map(drop)
    }

    pub(crate) async fn check_object(&self, digest: Digest, pace: &Pacer) -> Result<()> {
        let Some(recorded) = self.look(|view| Recorded::load(view, digest))? else {
            return Ok(());
        };
        let condition = self.examine(&recorded, pace).await?;
        self.record(vec![(recorded, condition)]).await
    }

    async fn clear_damage(&self, digest: &Digest) -> Result<()> {
        match self
            .propose(resource::delete::<Damaged>(&digest.to_string(), None))
            .await
        {
            // Another node was faster.
            Err(BucketError::Rejected(_)) => Ok(()),
            outcome => outcome.map(drop),
        }
    }

    /// Uploads this node's copy, if it has one, as a new object.
    pub(crate) async fn replace_damaged(&self, digest: &Digest) -> Result<()> {
        let _turn = self.replacing.take(*digest).await;
        if self.look(|view| bucket::is_damaged(view, digest))?
            && matches!(self.blobs.stat(digest).await, Ok(Some(_)))
        {
            self.copy_from_disk(*digest).await?;
        }
        Ok(())
    }

    pub(crate) async fn repair(self: Arc<Self>, work: Shutdown) {
        let (mut job, mut after) = (
            Job::new(&work, "bucket-repair", "repair an object", INTERVAL),
            None,
        );
        loop {
            job.run(self.repair_round(&mut after)).await;
        }
    }

    async fn repair_round(&self, after: &mut Option<String>) -> Result<()> {
        if !self.is_leased() || !self.log.has_quorum() {
            return Ok(());
        }
        let checked = self.check_suspects().await;
        let page =
            self.look(|view| resource::list::<Damaged>(view, "", after.take().as_deref(), PAGE))?;
        for mark in page {
            let Ok(digest) = Digest::parse(after.insert(mark.name)) else {
                continue;
            };
            self.replace_damaged(&digest).await?;
            if self.log.is_leader() && !self.look(|view| bucket::is_damaged(view, &digest))? {
                self.clear_damage(&digest).await?;
                // A restore that did not know the new object would take it for garbage.
                self.journal.is_urgent.store(true, Ordering::Relaxed);
            }
        }
        checked
    }

    /// In random order and past a few failures, so that one bad object holds up no other, and an outage costs little.
    async fn check_suspects(&self) -> Result<()> {
        let (mut suspects, mut errors) = (
            Vec::from_iter(self.suspects.lock().keys().copied()),
            Vec::new(),
        );
        suspects.shuffle(&mut rand::rng());
        for digest in suspects {
            match self.check_object(digest, &Pacer::new(0)).await {
                Ok(()) => drop(self.suspects.lock().remove(&digest)),
                Err(error) if errors.len() + 1 < FAILURES_MAX => errors.push(error),
                Err(error) => return Err(error),
            }
        }
        errors.pop().map_or(Ok(()), Err)
    }

    /// A store that has lost some of its drives fails some objects only, and may get them back.
    pub(crate) async fn recheck(self: Arc<Self>, work: Shutdown) {
        let mut job = Job::new(&work, "bucket-recheck", "recheck an object", RECHECK.0)
            .on_leader(log::leading(&self.log));
        let (mut backoff, mut sample) = (Backoff::new(RECHECK.0, RECHECK.1), Sample::default());
        loop {
            let round = async {
                let count = self.recheck_unreadable().await?;
                Ok::<_, BucketError>(count + self.recheck_sample(&mut sample).await?)
            };
            match job.run(round).await {
                Some(Ok(0)) => backoff.reset(),
                Some(Ok(_)) => job.run_next_in(backoff.next_delay()),
                _ => {}
            }
        }
    }

    /// Looks for a few of the missing and corrupt objects, since there may be millions. Returns how many are still damaged, or 0
    /// if one is back, so that the others follow soon.
    async fn recheck_sample(&self, sample: &mut Sample) -> Result<u64> {
        if !self.is_leased() {
            return Ok(0);
        }
        let digests = self.look(|view| bucket::damaged(view, sample.after.as_ref(), SAMPLE))?;
        sample.after = digests.last().copied().filter(|_| digests.len() == SAMPLE);
        let mut has_returned = false;
        for digest in &digests {
            let Some(recorded) = self.look(|view| Recorded::load(view, *digest))? else {
                continue;
            };
            let path = self.store.path(&recorded.object.key);
            let Ok(found) = self.store.client.objects.head(&path).await else {
                continue;
            };
            if sample.versions.len() == SUSPECTS_MAX {
                sample.versions.clear();
            }
            let is_new = sample.versions.get(digest) != Some(&found.e_tag);
            if is_new && found.size == recorded.object.size_bytes {
                let condition = self.examine(&recorded, &Pacer::new(0)).await?;
                self.record(vec![(recorded, condition)]).await?;
                if condition == Condition::Intact {
                    has_returned = true;
                } else {
                    sample.versions.insert(*digest, found.e_tag);
                }
            }
        }
        Ok(if has_returned {
            0
        } else {
            digests.len() as u64
        })
    }

    /// Returns how many it read.
    async fn recheck_unreadable(&self) -> Result<u64> {
        let (mut count, mut after) = (0, None::<String>);
        while self.is_leased() {
            let page =
                self.look(|view| resource::list::<Damaged>(view, "", after.as_deref(), PAGE))?;
            let Some(last) = page.last() else { break };
            after = Some(last.name.clone());
            let unreadable = page
                .into_iter()
                .filter(|mark| mark.body.unreadable_at_bytes.is_some());
            for digest in Vec::from_iter(unreadable.flat_map(|mark| Digest::parse(&mark.name))) {
                self.check_object(digest, &Pacer::new(0)).await?;
                count += 1;
            }
            tokio::task::yield_now().await;
        }
        Ok(count)
    }
}
