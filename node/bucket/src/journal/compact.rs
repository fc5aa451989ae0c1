//! Writes checkpoints of the state to the bucket. A checkpoint limits how much log a restore must replay, and replaces
//! lost log segments.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::TryStreamExt as _;
use metadata::log;
use object_store::buffered::BufWriter;
use runtime::{Job, Shutdown};
use tokio::io::AsyncWriteExt as _;

use super::Replica;
use super::layout::{self, Chain, Listed};
use crate::owner::{Head, Journal};
use crate::{Bucket, Result};

/// The interval between two listings of the journal's objects, as a number of heartbeats.
const INTERVAL_BEATS: u32 = 12;
/// A new checkpoint is due when the log is larger than both the last checkpoint and this size.
const LOG_MIN_BYTES: u64 = 64 << 20;
const WRITERS_MAX: usize = 8;
const AGE_MAX_MS: u64 = 86_400_000;

fn is_due(journal: &Journal, listed: &[Listed], now_ms: u64) -> bool {
    let chain = Chain::of(journal, listed);
    let log_bytes: u64 = chain.segments.iter().map(Listed::cost_bytes).sum();
    !chain.is_complete
        || !layout::has_fallback(journal, listed)
        || log_bytes > LOG_MIN_BYTES.max(chain.checkpoint_bytes.unwrap_or(0))
        || journal.writers.len() > WRITERS_MAX
        || now_ms.abs_diff(journal.checkpoint_unix_ms) > AGE_MAX_MS
}

impl Bucket {
    /// Writes a checkpoint of the state, makes it the start of the journal, and returns its log index.
    pub(super) async fn checkpoint(&self, replica: &dyn Replica) -> Result<u64> {
        let _turn = self.journal.checkpointing.lock().await;
        let breaks = self.journal.breaks.load(Ordering::Relaxed);
        let (index, mut chunks) = replica.export_state().await?;
        let key = layout::checkpoint_key(&self.session, index.0);
        let mut writer = BufWriter::new(self.store.client.objects.clone(), self.store.path(&key))
            .with_max_concurrency(1);
        let copy = async {
            while let Some(chunk) = chunks.try_next().await? {
                writer.write_all(&chunk).await?;
            }
            Ok::<_, std::io::Error>(())
        };
        if let Err(error) = copy.await {
            drop(writer.abort().await);
            return Err(error.into());
        }
        writer.shutdown().await?;
        let mut journal = Journal {
            cluster_id: self.facts()?.cluster_id,
            checkpoint: key,
            checkpoint_index: index.0,
            checkpoint_unix_ms: self.clock.unix_ms(),
            ..Journal::default()
        };
        let replace = |head: &mut Head| {
            journal.previous = self.own_journal(head).ok().flatten().map(|last| {
                Box::new(Journal {
                    previous: None,
                    ..last
                })
            });
            head.journal = Some(journal);
        };
        self.beat(replace).await?;
        self.journal
            .repaired_breaks
            .store(breaks, Ordering::Relaxed);
        Ok(index.0)
    }

    /// Writes a checkpoint and then flushes the log. With the log flushed, a restore can also reach the same state by
    /// replaying the log from the previous checkpoint.
    pub(super) async fn checkpoint_with_log(&self, replica: &dyn Replica) -> Result<()> {
        self.checkpoint(replica).await?;
        self.flush().await
    }

    /// Writes the metadata to the bucket again. This is cheaper than verifying the stored metadata, and it also repairs
    /// any damage.
    pub(crate) async fn rewrite_journal(&self) -> Result<()> {
        if let Some(replica) = self.replica() {
            self.flush().await?;
            // The bucket keeps two checkpoints and either may be damaged, so replace both.
            self.checkpoint_with_log(replica).await?;
            self.checkpoint_with_log(replica).await?;
        }
        Ok(())
    }

    pub(crate) async fn compact(self: Arc<Self>, work: Shutdown) {
        let interval = self.upkeep.heartbeat() * INTERVAL_BEATS;
        let mut job = Job::new(
            &work,
            "bucket-checkpoint",
            "compact the metadata in the bucket",
            interval,
        )
        .on_leader(log::leading(&self.log))
        .delayed();
        loop {
            // Skip the round unless this node has verified that the cluster owns the prefix. Other jobs report a failed
            // verification, and they clear their reports sooner than this job would once the problem is fixed.
            let step = async {
                if self.verified().is_none() {
                    return Ok(());
                }
                self.compact_once().await
            };
            job.run(step).await;
        }
    }

    /// Deletes obsolete metadata objects, and then writes a checkpoint if one is due. In this order, the objects that
    /// the new checkpoint makes obsolete are kept until the next round. They must be kept because a delayed write of
    /// the owner object may still refer to them.
    pub(crate) async fn compact_once(&self) -> Result<()> {
        if !self.is_leased() {
            return Ok(());
        }
        self.flush().await?;
        let turn = self.journal.checkpointing.lock().await;
        let before = self.beat(|_| {}).await?;
        let listed = self.store.list_metadata().await?;
        // Check the lease again after the listing. If this process still holds the lease, the listing cannot contain
        // objects that a new owner wrote.
        let Some(head) = self
            .own()
            .await?
            .0
            .owner
            .head
            .filter(|head| head.session == self.session)
        else {
            return Ok(());
        };
        let kept = head.journal.iter();
        let kept = Vec::from_iter(
            kept.flat_map(|one| [Some(one.clone()), one.fallback()])
                .flatten(),
        );
        let mut deleted = Ok(());
        // Delete old objects only if the current journal is complete. If it is incomplete, the old objects may be the
        // only metadata left to restore from.
        if kept
            .first()
            .is_none_or(|journal| Chain::of(journal, &listed).is_complete)
        {
            let unneeded = listed
                .iter()
                .filter(|one| !kept.iter().any(|journal| one.is_part_of(journal)));
            // Report a failed delete only at the end, so that it does not block the next checkpoint.
            let keys = Vec::from_iter(unneeded.map(|one| one.key.clone()));
            deleted = self.delete_each(keys, false).await.1;
        } else {
            // Metadata objects are missing, so blobs may be missing too. Request a check of the whole bucket.
            self.wants_walk.store(true, Ordering::Relaxed);
        }
        drop(turn);
        let (journal, now_ms) = (self.own_journal(&before)?, self.clock.unix_ms());
        let Some(replica) = self.replica() else {
            return deleted;
        };
        let kept_up = match journal.filter(|journal| !is_due(journal, &listed, now_ms)) {
            Some(journal) => {
                self.verify_log(&Chain::of(&journal, &listed).segments)
                    .await
            }
            None => self.checkpoint_with_log(replica).await,
        };
        kept_up.and(deleted)
    }
}
