//! Finds missing and corrupt objects, and writes them again from any copy on a disk.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use futures::{StreamExt as _, TryStreamExt as _, stream};
use metadata::bucket::{self, Damaged, Scrub};
use metadata::ids::NodeId;
use metadata::resource::{self, SINGLETON};
use metadata::{log, query};
use object_store::{Error, ObjectStoreExt as _};
use oci::{Digest, Hasher};
use proto::resource::{BucketScrub, DamagedObject};
use runtime::{Job, Pacer, Shutdown};

use crate::keys::{self, Object};
use crate::{Bucket, BucketError, Result};

const INTERVAL: Duration = Duration::from_millis(500);
const PAGE: usize = 256;
const HEADS_AT_ONCE: usize = 16;
const SUSPECTS_MAX: usize = 1024;
/// A request costs as much as reading this.
const READ_MIN_BYTES: u64 = 64 << 10;
const SAVE_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(crate) struct State {
    /// With the key that a read found wrong, until it is checked.
    suspects: Mutex<BTreeMap<Digest, String>>,
    pub(crate) is_wanted: AtomicBool,
}

impl State {
    fn suspects(&self) -> MutexGuard<'_, BTreeMap<Digest, String>> {
        self.suspects.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn is_suspect(&self, digest: &Digest, key: &str) -> bool {
        self.suspects()
            .get(digest)
            .is_some_and(|suspect| suspect == key)
    }

    pub(crate) fn suspect(&self, digest: Digest, key: String) {
        let mut suspects = self.suspects();
        if suspects.len() < SUSPECTS_MAX {
            suspects.insert(digest, key);
        }
    }
}

impl Bucket {
    /// Reads all of it at the given pace, or else compares only its size.
    async fn is_intact(
        &self,
        digest: &Digest,
        object: &Object,
        pace: Option<&Pacer>,
    ) -> object_store::Result<bool> {
        let path = self.store.path(&object.key);
        let Some(pace) = pace else {
            return Ok(self.store.objects.head(&path).await?.size == object.size_bytes);
        };
        let stored = self.store.objects.get(&path).await?;
        if stored.meta.size != object.size_bytes {
            return Ok(false);
        }
        let (mut chunks, mut hasher) = (stored.into_stream(), Hasher::new(digest.algorithm()));
        while let Some(chunk) = chunks.try_next().await? {
            hasher.update(&chunk);
            pace.take(chunk.len() as u64).await;
        }
        Ok(hasher.finish() == *digest)
    }

    /// Records what it finds. Only a full read clears a blob that was damaged.
    async fn check_object(&self, digest: Digest, pace: Option<&Pacer>) -> Result<()> {
        let (Some(object), was_damaged) = self.look(|view| {
            Ok((
                keys::locate(view, &digest)?,
                bucket::is_damaged(view, &digest)?,
            ))
        })?
        else {
            return Ok(());
        };
        let unpaced = Pacer::new(0);
        let is_intact = match self
            .is_intact(&digest, &object, pace.or(was_damaged.then_some(&unpaced)))
            .await
        {
            Err(Error::NotFound { .. }) => false,
            outcome => outcome?,
        };
        if is_intact && was_damaged {
            self.clear_damage(&digest).await?;
        } else if !is_intact && !was_damaged {
            // A wrong address has no objects either.
            self.claim().await?;
            tracing::error!(%digest, key = object.key, "an object of the bucket is missing or corrupt");
            self.propose(resource::put::<Damaged>(
                &digest.to_string(),
                DamagedObject {
                    ticket: object.ticket.as_u64(),
                },
                None,
            )?)
            .await?;
        }
        Ok(())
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

    /// Compares the sizes of a page of objects, and returns where the next page starts.
    pub async fn check_sizes(&self, after: Option<Digest>) -> Result<Option<Digest>> {
        let page =
            self.look(|view| query::blobs_of_node(view, NodeId::BUCKET, after.as_ref(), PAGE))?;
        let next = page.last().copied();
        stream::iter(page)
            .map(|digest| async move {
                self.check_object(digest, None).await?;
                self.replace_damaged(&digest).await
            })
            .buffer_unordered(HEADS_AT_ONCE)
            .try_collect::<()>()
            .await?;
        Ok(next)
    }

    /// Uploads this node's copy, if it has one, as a new object.
    pub(crate) async fn replace_damaged(&self, digest: &Digest) -> Result<()> {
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
        let suspects = Vec::from_iter(self.scrub.suspects().keys().copied());
        for digest in suspects {
            self.check_object(digest, Some(&Pacer::new(0))).await?;
            self.scrub.suspects().remove(&digest);
        }
        let page =
            self.look(|view| resource::list::<Damaged>(view, "", after.take().as_deref(), PAGE))?;
        for mark in page {
            let Ok(digest) = Digest::parse(after.insert(mark.name)) else {
                continue;
            };
            self.replace_damaged(&digest).await?;
            if self.log.is_leader() && !self.look(|view| bucket::is_damaged(view, &digest))? {
                self.clear_damage(&digest).await?;
            }
        }
        Ok(())
    }

    pub(crate) async fn scrub(self: Arc<Self>, work: Shutdown) {
        let mut job = Job::new(&work, "bucket-scrub", "scrub the bucket", INTERVAL)
            .on_leader(log::leading(&self.log));
        loop {
            job.run(self.scrub_step()).await;
        }
    }

    /// Its progress is replicated, so the next leader resumes.
    async fn scrub_step(&self) -> Result<()> {
        if !self.is_leased() {
            return Ok(());
        }
        let (last, now_ms) = (
            self.look(|view| resource::get::<Scrub>(view, SINGLETON))?,
            self.clock.unix_ms(),
        );
        let is_wanted = self.scrub.is_wanted.load(Ordering::Relaxed);
        if is_wanted {
            self.rewrite_journal().await?;
        }
        let mut pass = match last.map(|stored| stored.body).filter(|_| !is_wanted) {
            Some(pass) if pass.ended_unix_ms == 0 => pass,
            Some(pass)
                if Duration::from_millis(now_ms.abs_diff(pass.started_unix_ms))
                    < self.upkeep.scrub_interval =>
            {
                return Ok(());
            }
            _ => BucketScrub {
                started_unix_ms: now_ms,
                ..BucketScrub::default()
            },
        };
        let (pace, started) = (
            Pacer::new(self.upkeep.scrub_bytes_per_second),
            Instant::now(),
        );
        while pass.ended_unix_ms == 0 && started.elapsed() < SAVE_INTERVAL {
            let after = Digest::parse(&pass.after).ok();
            if let Some(digest) = self
                .look(|view| query::blobs_of_node(view, NodeId::BUCKET, after.as_ref(), 1))?
                .pop()
            {
                pace.take(READ_MIN_BYTES).await;
                self.check_object(digest, self.upkeep.scrubs_content.then_some(&pace))
                    .await?;
                (pass.after, pass.blobs) = (digest.to_string(), pass.blobs + 1);
            } else {
                pass.ended_unix_ms = self.clock.unix_ms();
            }
        }
        self.propose(resource::put::<Scrub>(SINGLETON, pass, None)?)
            .await?;
        self.scrub
            .is_wanted
            .fetch_and(!is_wanted, Ordering::Relaxed);
        Ok(())
    }
}
