//! The lease that keeps two clones of a cluster from writing to the same bucket (decision 42).
//!
//! The leader records each heartbeat both in the Raft log and in the bucket. A copy of a data directory has the same
//! cluster ID as the original, but lacks the original's later heartbeats, so it is detected and fenced.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use metadata::bucket::History;
use metadata::feature_level::{self, GUARDS_LEVEL};
use metadata::ids::LogIndex;
use metadata::log::{self, LogError, Ownership};
use metadata::query;
use metadata::resource::{self, ABSENT, SINGLETON};
use proto::resource::{BucketHistory, BucketInUse};
use runtime::{Job, Shutdown};

use crate::failures::Folder;
use crate::owner::{Head, Owner, Read, Relation};
use crate::status::in_use;
use crate::{Bucket, BucketError, Result};

/// How long to wait before reading the owner object back. On a store without conditional writes, a competing process
/// may overwrite the object during this time.
const SETTLE_TIME: Duration = Duration::from_secs(1);
const RETRY_FIRST: Duration = Duration::from_millis(100);
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);
const RELEASE_TIMEOUT: Duration = Duration::from_secs(4);

/// The bucket's records in the replicated state, read from one consistent view.
pub(crate) struct Facts {
    pub(crate) cluster_id: String,
    pub(crate) used: Option<BucketInUse>,
    pub(crate) history: BucketHistory,
    pub(crate) revision: LogIndex,
}

impl Bucket {
    fn relation(&self, facts: &Facts, owner: &Owner) -> Relation {
        // If this process took the lease for a restore, treat the cluster named in the owner object as our predecessor.
        // That cluster may have stopped before it saved any metadata, so the restored state may not know its ID.
        let predecessor = if owner.is_held_by(&self.session) {
            Some(&*owner.cluster_id)
        } else {
            facts.used.as_ref().map(|used| &*used.owner)
        };
        owner.relation(&facts.cluster_id, predecessor, &facts.history)
    }

    pub(crate) fn facts(&self) -> Result<Facts> {
        let (cluster, used, history) = self.look(|view| {
            Ok((
                query::cluster(view)?,
                in_use(view)?,
                resource::get::<History>(view, SINGLETON)?,
            ))
        })?;
        Ok(Facts {
            cluster_id: cluster.ok_or(LogError::NoLeader)?.cluster_id,
            used,
            revision: history.as_ref().map_or(ABSENT, |stored| stored.revision),
            history: history.map(|stored| stored.body).unwrap_or_default(),
        })
    }

    /// Returns true if the bucket is in use and every node's version supports the lease.
    pub(crate) fn is_leased(&self) -> bool {
        self.is_in_use()
            && matches!(
                self.look(|view| feature_level::is_active(view, GUARDS_LEVEL)),
                Ok(true)
            )
    }

    /// Reads the owner object, after creating it if the cluster is new. Fails unless the prefix belongs to this
    /// cluster, or to the cluster that this one was restored from. Also fails if this cluster is a clone that lacks the
    /// bucket's latest heartbeat.
    pub(crate) async fn own(&self) -> Result<(Read, Facts)> {
        let mut read = self.store.owner().await.inspect_err(|error| {
            if matches!(error, BucketError::OwnerDamaged) {
                *self.verified() = None;
            }
        })?;
        if read.is_none() {
            let Facts {
                cluster_id, used, ..
            } = self.facts()?;
            *self.verified() = None;
            self.store.require_unused().await?;
            if let Some(used) = used {
                return Err(BucketError::Other(used.url));
            }
            self.store.create_owner(cluster_id).await?;
            read = self.store.owner().await?;
        }
        let read = read.ok_or(BucketError::Contested)?;
        self.first_contact.get_or_init(runtime::now);
        let mut facts = self.facts()?;
        if self.relation(&facts, &read.owner) != Relation::Own {
            // This node's state may just be stale, so catch up with the leader and check again.
            self.barrier().await?;
            facts = self.facts()?;
        }
        let refusal = match self.relation(&facts, &read.owner) {
            Relation::Own | Relation::Predecessor => {
                self.ownership.send_modify(|seen| {
                    if *seen == Ownership::Fenced {
                        *seen = Ownership::Unconfirmed;
                    }
                });
                return Ok((read, facts));
            }
            Relation::Diverged => BucketError::Fenced,
            Relation::Foreign => BucketError::Foreign(read.owner.cluster_id),
        };
        *self.verified() = None;
        self.ownership.send_replace(Ownership::Fenced);
        Err(refusal)
    }

    /// Returns true if the prefix belongs to another cluster, or to a diverged clone of this cluster. Writes nothing to
    /// the bucket.
    pub async fn is_fenced(&self) -> Result<bool> {
        let check = async {
            let Some(read) = self.store.owner().await? else {
                return Ok(false);
            };
            self.barrier().await?;
            Ok(matches!(
                self.relation(&self.facts()?, &read.owner),
                Relation::Diverged | Relation::Foreign
            ))
        };
        tokio::time::timeout(STATUS_TIMEOUT, check)
            .await
            .unwrap_or(Err(BucketError::Timeout))
    }

    /// Returns whether the bucket proves that this node's state is up to date. `Some(true)` means that the state
    /// includes every change that the bucket has seen, and `Some(false)` means that the bucket cannot confirm this. The
    /// result is `None` until this node has checked the bucket as the leader.
    pub fn proves_current(&self) -> Option<bool> {
        match *self.ownership.borrow() {
            _ if !self.is_leased() || self.is_leaving() => Some(false),
            Ownership::Own => Some(true),
            Ownership::Fenced => Some(false),
            Ownership::Unconfirmed => None,
        }
    }

    pub(crate) async fn keep_lease(self: Arc<Self>, work: Shutdown) {
        let heartbeat = self.upkeep.heartbeat();
        let mut job = Job::new(
            &work,
            "bucket-lease",
            "renew the lease on the bucket",
            heartbeat,
        )
        .on_leader(log::leading(&self.log))
        .retrying(RETRY_FIRST, heartbeat / 2);
        loop {
            job.run(async {
                if self.is_leased() {
                    self.beat(|_| {}).await.map(drop)
                } else {
                    Ok(())
                }
            })
            .await;
        }
    }

    /// Commits a heartbeat to the Raft log, and then writes it to the bucket's owner object. `change` can modify the
    /// heartbeat first.
    pub(crate) async fn beat(&self, change: impl FnOnce(&mut Head) + Send) -> Result<Head> {
        let _turn = self.beating.lock().await;
        let (read, mut facts) = self.await_turn().await?;
        if !self.log.is_leader() || self.is_only_holding() {
            return Err(LogError::NoLeader.into());
        }
        self.require_live(false)?;
        if let Some(found) = &read.owner.head {
            self.note_heartbeat(found, &mut facts.history);
        }
        let mut head = self.next_head(&read.owner).after(&facts.history);
        head.settings.clone_from(&self.store.settings);
        change(&mut head);
        self.describe_journal(&mut head)?;
        head.add_to(&mut facts.history);
        self.propose(resource::put::<History>(
            SINGLETON,
            facts.history,
            Some(facts.revision),
        )?)
        .await?;
        self.write_owner(
            &read,
            &Owner {
                cluster_id: facts.cluster_id,
                head: Some(head.clone()),
            },
        )
        .await?;
        self.last_beat.store(head.beat, Ordering::Relaxed);
        self.ownership.send_replace(Ownership::Own);
        Ok(head)
    }

    /// Records the heartbeat that was read from the bucket, and starts a repair if that heartbeat is older than
    /// expected. An old heartbeat means that the bucket has lost its latest writes, because it was restored or has
    /// failed over to a replica.
    fn note_heartbeat(&self, found: &Head, history: &mut BucketHistory) {
        // `seen_beat` only covers heartbeats that were read back from the bucket. This process may have written a newer
        // heartbeat since then, and the bucket should have that heartbeat too.
        let written = self.last_beat.fetch_min(found.beat, Ordering::Relaxed);
        let expected = history.seen_beat.max(if found.session == self.session {
            written
        } else {
            0
        });
        if found.beat < expected {
            tracing::error!(
                found = found.beat,
                expected,
                "the bucket has gone back in time to an earlier state; checking its objects and writing the \
                 metadata again"
            );
            history.rolled_back_unix_ms = self.clock.unix_ms();
            self.journal.note_break();
            self.wants_walk.store(true, Ordering::Relaxed);
        }
        history.seen_beat = found.beat;
        found.add_to(history);
    }

    pub(crate) fn next_head(&self, owner: &Owner) -> Head {
        let mut head = owner.head.clone().unwrap_or_default();
        (head.session, head.beat) = (self.session.clone(), head.beat.saturating_add(1));
        (head.heartbeat_ms, head.is_released) = (self.upkeep.heartbeat_ms, false);
        head
    }

    pub(crate) async fn write_owner(&self, read: &Read, new: &Owner) -> Result<()> {
        let replaced = self.store.replace_owner(Some(read), new).await;
        self.written(Folder::Owner, 0, replaced)?;
        if read.owner.head.is_some() && !read.owner.is_held_by(&self.session) {
            tokio::time::sleep(SETTLE_TIME.min(self.upkeep.heartbeat())).await;
            self.store
                .owner()
                .await?
                .filter(|now| now.owner == *new)
                .ok_or(BucketError::Contested)?;
        }
        Ok(())
    }

    /// If another process holds the lease, waits long enough to see whether that process is still running.
    async fn await_turn(&self) -> Result<(Read, Facts)> {
        let (read, facts) = self.own().await?;
        let Some(head) = read
            .owner
            .head
            .as_ref()
            .filter(|head| head.session != self.session)
        else {
            return Ok((read, facts));
        };
        if read.owner.cluster_id != facts.cluster_id {
            if self.store.has_stopped(&read.owner).await? {
                return Ok((read, facts));
            }
            return self.fence().await;
        }
        // Shorten the wait by the time for which this node has already watched the bucket without seeing a foreign
        // heartbeat. After a failover, the new leader then usually does not have to wait at all.
        let watched = self
            .first_contact
            .get()
            .map(runtime::Age::age)
            .unwrap_or_default();
        tokio::time::sleep((head.lease() / 2).saturating_sub(watched)).await;
        let (read, facts) = self.own().await?;
        if self
            .lacks_tail(&read.owner.head.clone().unwrap_or_default())
            .await?
        {
            return self.fence().await;
        }
        Ok((read, facts))
    }

    /// Fences this cluster from the bucket and returns `Fenced`. The fence is permanent, because a clone would
    /// otherwise take the bucket over during the original cluster's next outage.
    pub(crate) async fn fence<T>(&self) -> Result<T> {
        let Facts {
            history, revision, ..
        } = self.facts()?;
        self.propose(resource::put::<History>(
            SINGLETON,
            BucketHistory {
                is_fenced: true,
                ..history
            },
            Some(revision),
        )?)
        .await?;
        *self.verified() = None;
        self.ownership.send_replace(Ownership::Fenced);
        self.check_now.notify_one();
        Err(BucketError::Fenced)
    }

    /// Releases the lease when a single-node cluster shuts down gracefully, so that the next process need not wait for
    /// the lease to expire.
    pub async fn release(&self) {
        let release = async {
            if self.is_leased()
                && !self.is_only_holding()
                && self.look(query::nodes)?.len() == 1
                && self.own().await?.0.owner.is_held_by(&self.session)
            {
                self.flush().await?;
                self.beat(|head| head.is_released = true).await?;
            }
            Ok(())
        };
        if let Err(error) = tokio::time::timeout(RELEASE_TIMEOUT, Box::pin(release))
            .await
            .unwrap_or(Err(BucketError::Timeout))
        {
            tracing::warn!(%error, "failed to release the bucket");
        }
    }
}
