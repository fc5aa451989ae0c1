//! Handles objects that are missing, corrupt or unreadable. This module confirms the damage, records it, and uploads
//! the blob again from a copy on a node's disk.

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
/// The number of missing or corrupt objects that each round checks, to see whether they have been restored.
const SAMPLE: usize = 16;

/// The blobs whose objects appeared to be damaged during a read. Each digest maps to the key of the blob's object. An
/// entry is removed from this map once its object has been checked.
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

/// The progress of the periodic check that finds out whether damaged objects have been restored in the bucket.
#[derive(Default)]
struct Sample {
    after: Option<Digest>,
    /// The ETags of objects that were read and found damaged, so that each version of an object is downloaded only
    /// once.
    versions: BTreeMap<Digest, Option<String>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Condition {
    Intact,
    Missing,
    Corrupt,
    /// The store fails to serve the object from this byte offset onwards.
    Unreadable(u64),
}

/// A blob's object and its condition, as recorded in the replicated state.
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
    /// Reads the whole object and returns its condition. If the store itself fails, this returns an error instead of
    /// reporting the object as damaged.
    pub(crate) async fn examine(&self, recorded: &Recorded, pace: &Pacer) -> Result<Condition> {
        let Recorded { digest, object, .. } = recorded;
        let (client, path, mut offset_bytes) =
            (&self.store.client, self.store.path(&object.key), 0);
        let matches = async {
            // If the last read failed partway through the object, test that offset first. Otherwise every retry would
            // download all the bytes before the damage.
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

    /// Commits the new condition of each object whose condition differs from the recorded one.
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
        // Objects also appear to be missing if the bucket's URL is wrong. So before marking objects as damaged, check
        // that this cluster owns the prefix. A missing or damaged owner object alone does not mean that the URL is
        // wrong.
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
            // Another node has already cleared the damage record.
            Err(BucketError::Rejected(_)) => Ok(()),
            outcome => outcome.map(drop),
        }
    }

    /// Replaces a damaged object by uploading this node's copy of the blob as a new object. Does nothing if this node
    /// has no copy.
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
                // Save the metadata to the bucket soon. A cluster restored from older metadata would delete the new
                // object as garbage.
                self.journal.is_urgent.store(true, Ordering::Relaxed);
            }
        }
        checked
    }

    /// Checks the objects that appeared to be damaged during reads. The order is random and a few failures are
    /// tolerated, so that one bad object cannot block the others. The function stops after `FAILURES_MAX` failures, so
    /// that it sends only a few requests during an outage.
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

    /// Periodically checks whether damaged objects are readable again. This happens when an object store loses some of
    /// its drives and later gets them back.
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

    /// Checks whether missing or corrupt objects have been restored. Each call checks only a sample, since there may be
    /// millions of such objects.
    ///
    /// Returns the number of sampled objects if all of them are still damaged. Otherwise returns 0, so that the caller
    /// checks the next sample soon.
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

    /// Retries reading every object that is marked as unreadable, and returns the number of objects checked.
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
