//! Copies the leader's applied log entries to the bucket.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use async_trait::async_trait;
use metadata::ids::{LogIndex, NodeId};
use metadata::log::{self, Archive, LogError, Ownership};
use metadata::placement::Topology;
use metadata::{event, query};
use object_store::ObjectStoreExt as _;
use proto::log::Segment;
use runtime::{Job, Shutdown};

use super::Replica;
use super::layout::{self, Chain};
use crate::failures::Folder;
use crate::owner::{Head, Journal};
use crate::{Bucket, BucketError, Result};

const INTERVAL: Duration = Duration::from_secs(1);
const RETRY_LONGEST: Duration = Duration::from_secs(5);
/// Internal log entries, such as clock ticks and heartbeats, trigger a write to the bucket only once for this many
/// entries.
const IDLE_ENTRIES: u64 = 100;

impl Bucket {
    /// Returns the source of the metadata to save, or `None` if this node does not currently save metadata to the
    /// bucket.
    pub(super) fn replica(&self) -> Option<&dyn Replica> {
        self.upkeep
            .replica
            .as_deref()
            .filter(|_| self.is_in_use() && !self.is_leaving() && !self.is_only_holding())
    }

    /// Returns the journal in `head` if this cluster wrote it. Returns `None` if a previous cluster wrote the journal,
    /// or if the journal existed before `bucket claim`. Such a journal stays restorable until a new checkpoint replaces
    /// it.
    pub(super) fn own_journal(&self, head: &Head) -> Result<Option<Journal>> {
        let facts = self.facts()?;
        Ok(head.journal.clone().filter(|journal| {
            journal.cluster_id == facts.cluster_id
                && journal.checkpoint != facts.history.claimed_checkpoint
        }))
    }

    /// Updates the description of the journal in `head`, which the next heartbeat writes to the bucket.
    pub(crate) fn describe_journal(&self, head: &mut Head) -> Result<()> {
        if self.replica().is_none() {
            head.journal = None;
        } else if let Some(mut journal) = self.own_journal(head)? {
            let topology = self.look(Topology::load)?;
            journal.writers.insert(self.session.clone());
            journal.end_index = journal
                .end_index
                .max(self.journal.shipped.load(Ordering::Relaxed));
            journal.is_self_contained =
                topology.nodes.len() == 1 && topology.rules.rules.is_empty();
            head.journal = Some(journal);
        }
        Ok(())
    }

    /// Returns true if the bucket's journal ends with entries that this node's log does not have. This happens if the
    /// node runs on a copy of a disk that was made after the last heartbeat.
    pub(crate) async fn lacks_tail(&self, head: &Head) -> Result<bool> {
        let Some((replica, journal)) = self.replica().zip(self.own_journal(head)?) else {
            return Ok(false);
        };
        let Some(last) = Chain::of(&journal, &self.store.list_metadata().await?)
            .segments
            .pop()
        else {
            return Ok(false);
        };
        let segment = match self.store.segment(&last).await {
            Err(BucketError::Damaged(_)) => {
                self.journal.note_break();
                return Ok(false);
            }
            segment => segment?,
        };
        let Some(at) = segment.entries.iter().rposition(|entry| !entry.is_empty()) else {
            return Ok(false);
        };
        self.barrier().await?;
        let own = replica
            .entries_after(LogIndex(
                (segment.first_index + at as u64).saturating_sub(1),
            ))
            .await?;
        Ok(own.is_some_and(|own| own.first() != segment.entries.get(at)))
    }

    /// Writes every log entry that this node has applied to the bucket.
    pub(crate) async fn flush(&self) -> Result<()> {
        self.flush_through(self.look(|view| Ok(view.applied()))?)
            .await
    }

    async fn flush_through(&self, index: LogIndex) -> Result<()> {
        let Some(replica) = self.replica() else {
            return Ok(());
        };
        let mut cursor = self.journal.cursor.lock().await;
        while cursor.is_none_or(|at| at < index.0) || self.journal.is_broken() {
            let end = match cursor.take().filter(|_| !self.journal.is_broken()) {
                Some(at) => self.append(replica, at).await?,
                None => self.resume(replica).await?,
            };
            self.journal
                .shipped
                .store(*cursor.insert(end), Ordering::Relaxed);
        }
        Ok(())
    }

    async fn resume(&self, replica: &dyn Replica) -> Result<u64> {
        let head = self.beat(|_| {}).await?;
        // Check again whether the bucket has log entries that this node lacks. The previous owner could still
        // acknowledge writes until this node wrote the heartbeat above.
        if self.lacks_tail(&head).await? {
            return self.fence().await;
        }
        if let Some(journal) = self.own_journal(&head)? {
            let listed = self.store.list_metadata().await?;
            let chain = Chain::of(&journal, &listed);
            if chain.is_complete && !self.journal.is_broken() {
                let lacks_fallback = !layout::has_fallback(&journal, &listed);
                self.journal
                    .lacks_fallback
                    .store(lacks_fallback, Ordering::Relaxed);
                return Ok(chain.end);
            }
        }
        self.start_anew(replica).await
    }

    async fn start_anew(&self, replica: &dyn Replica) -> Result<u64> {
        let index = self.checkpoint(replica).await?;
        self.journal.lacks_fallback.store(true, Ordering::Relaxed);
        Ok(index)
    }

    async fn append(&self, replica: &dyn Replica, after: u64) -> Result<u64> {
        let Some(entries) = replica.entries_after(LogIndex(after)).await? else {
            return self.start_anew(replica).await;
        };
        let end = after + entries.len() as u64;
        if end == after {
            // An entry is visible in the state shortly before Raft reports it as applied. Yield, and let the caller
            // retry.
            tokio::task::yield_now().await;
            return Ok(end);
        }
        let (key, bytes) = layout::encode(
            &self.session,
            &Segment {
                first_index: after + 1,
                entries,
                beat: self.last_beat.load(Ordering::Relaxed),
            },
        );
        let (size_bytes, path) = (bytes.len() as u64, self.store.path(&key));
        let put = self.store.client.objects.put(&path, bytes.into()).await;
        self.written(Folder::Metadata, size_bytes, put.map_err(Into::into))?;
        // Check that we still own the prefix. A new owner writes the owner object before it lists the segments, so any
        // later owner will see the segment that we just wrote.
        let head = self.own().await?.0.owner.head.unwrap_or_default();
        let is_listed = self
            .own_journal(&head)?
            .is_some_and(|journal| journal.writers.contains(&self.session));
        is_listed.then_some(end).ok_or(BucketError::Contested)
    }

    pub(crate) async fn ship(self: Arc<Self>, work: Shutdown) {
        let mut job = Job::new(
            &work,
            "bucket-metadata",
            "save the metadata to the bucket",
            INTERVAL,
        )
        .on_leader(log::leading(&self.log))
        .retrying(INTERVAL / 4, RETRY_LONGEST);
        let mut saved = None;
        loop {
            let step = async {
                let now = self.look(|view| {
                    Ok((
                        event::chain(view)?.last,
                        query::copies_on(view, NodeId::BUCKET)?.blobs,
                        view.applied().0 / IDLE_ENTRIES,
                    ))
                })?;
                if self.journal.is_urgent.swap(false, Ordering::Relaxed) {
                    saved = None;
                }
                if self.is_leased() && (saved != Some(now) || self.journal.is_broken()) {
                    self.flush().await?;
                    saved = Some(now);
                }
                // Write the second checkpoint in this background job, so that no push waits for it. If the write fails,
                // the compaction job writes the checkpoint later.
                if self.journal.lacks_fallback.swap(false, Ordering::Relaxed)
                    && let Some(replica) = self.replica()
                {
                    self.checkpoint_with_log(replica).await?;
                }
                Ok::<_, BucketError>(())
            };
            if job.run(step).await.is_none() {
                (saved, *self.journal.cursor.lock().await) = (None, None);
            }
        }
    }
}

fn not_archived(error: BucketError) -> LogError {
    tracing::warn!(%error, "failed to save a change to the bucket");
    LogError::NotArchived
}

#[async_trait]
impl Archive for Bucket {
    fn ownership(&self) -> Ownership {
        if self.is_leased() && !self.is_leaving() {
            *self.ownership.borrow()
        } else {
            Ownership::Own
        }
    }

    async fn check(&self) -> std::result::Result<(), LogError> {
        if self.replica().is_none() {
            return Ok(());
        }
        self.verify().await.map_err(not_archived)
    }

    async fn confirm(&self, index: LogIndex) -> std::result::Result<(), LogError> {
        // Metadata is saved to the bucket only once every node, including edges, is upgraded. The upgrade can take a
        // long time, so a cluster of several nodes confirms changes without waiting for it. A single node does wait,
        // because it raises its feature level almost at once.
        if !self.is_leased() && self.look(query::nodes).map_err(not_archived)?.len() > 1 {
            return Ok(());
        }
        self.flush_through(index).await.map_err(not_archived)
    }
}
