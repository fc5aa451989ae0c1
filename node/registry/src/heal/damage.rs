//! What becomes of a copy that somebody found bad, here or for another node.

use std::sync::Arc;

use metadata::command::{Command, ReportLost};
use metadata::query;
use oci::Digest;
use storage::blob::{Quarantined, Verified};
use storage::error::BlobError;
use tokio::task::JoinHandle;

use crate::error::{RegistryError, not_stored};
use crate::failpoints::hit;
use crate::{Registry, Result};

/// Copies being looked at. Beyond that the scrub finds them in its time.
const INSPECTED_MAX: usize = 1_024;

/// Damaged copies that are the last of their blob, remembered for an operator and for who pushes them again.
const LISTED_MAX: usize = 1_000;

impl Registry {
    /// Has the copy of this node read again and, when it is bad, replaced. Returns at once; `None` when that is being
    /// done already.
    pub fn suspect_copy(self: &Arc<Self>, digest: Digest) -> Option<JoinHandle<()>> {
        self.suspect(digest, false)
    }

    /// Like [`Registry::suspect_copy`]. `is_corrupt` says that a pull has just found the copy corrupt.
    pub(crate) fn suspect(
        self: &Arc<Self>,
        digest: Digest,
        is_corrupt: bool,
    ) -> Option<JoinHandle<()>> {
        {
            let inspected = &mut self.heal.memory().inspected;
            if let Some(was_corrupt) = inspected.get_mut(&digest) {
                *was_corrupt |= is_corrupt;
                return None;
            } else if inspected.len() == INSPECTED_MAX {
                return None;
            }
            inspected.insert(digest, is_corrupt);
        }
        let registry = self.clone();
        Some(self.shutdown.spawn("inspect a copy", async move {
            // A copy is repaired even if a dry run found the damage.
            runtime::DryRun::exempt(registry.inspect(&digest)).await;
            registry.heal.memory().inspected.remove(&digest);
        }))
    }

    pub(crate) fn is_inspected(&self, digest: &Digest) -> bool {
        self.heal.memory().inspected.contains_key(digest)
    }

    async fn inspect(&self, digest: &Digest) {
        let Ok(_turn) = self.heal.inspections.acquire().await else {
            return;
        };
        match self.verify_at_once(digest).await {
            Ok(verdict) => {
                // A pull that finds the copy corrupt fetches the blob from another node, which may replace the copy
                // before this verification. The damage counts although the copy is intact by now.
                let was_corrupt = self.heal.memory().inspected.get(digest) == Some(&true);
                if was_corrupt
                    && matches!(verdict, Verified::Sound(_))
                    && matches!(self.others(digest), Ok((true, _)))
                {
                    tracing::error!(%digest, "local copy was damaged, and a pull has replaced it");
                    self.heal.memory().counts.damaged += 1;
                }
                self.judge(digest, &verdict).await;
            }
            Err(error) => tracing::warn!(%digest, error = %error, "failed to verify a copy"),
        }
    }

    async fn verify_at_once(&self, digest: &Digest) -> std::result::Result<Verified, BlobError> {
        let unpaced = |_| -> futures::future::BoxFuture<'_, ()> { Box::pin(async {}) };
        self.blobs.verify(digest, &unpaced).await
    }

    /// Acts on what a copy of this node was found to be. True when it is as it should be.
    pub(super) async fn judge(&self, digest: &Digest, verdict: &Verified) -> bool {
        let what = match verdict {
            Verified::Sound(_) => {
                self.list_damaged(digest, false).await;
                return true;
            }
            Verified::Damaged(damage) => damage.to_string(),
            Verified::Missing | Verified::Absent => "the copy is missing".to_owned(),
        };
        match self.replace(digest, verdict, &what).await {
            Ok(is_fine) => is_fine,
            Err(error) => {
                tracing::warn!(%digest, what, error = %error, "failed to replace a damaged or missing copy");
                false
            }
        }
    }

    async fn replace(&self, digest: &Digest, verdict: &Verified, what: &str) -> Result<bool> {
        let (is_counted, others) = self.others(digest)?;
        if !is_counted {
            self.list_damaged(digest, false).await;
            if !matches!(verdict, Verified::Absent)
                && let Err(error) = self.unlink_uncounted(digest).await
            {
                tracing::warn!(%digest, %error, "failed to remove a damaged copy that is not a recorded replica");
            }
            return Ok(true);
        }
        tracing::error!(%digest, what, others, "local copy is damaged or missing");
        self.heal.memory().counts.damaged += 1;
        if matches!(verdict, Verified::Damaged(_)) {
            return self.give_up_damaged(digest, others).await;
        }
        // A node whose whole directory fails must not declare all its copies lost one by one.
        if !self.is_writable().await {
            return Ok(false);
        }
        // Looks again, under the lock of the digest: what is gone is not held back by the floor.
        match self.blobs.quarantine(digest).await.map_err(not_stored)? {
            Quarantined::Missing | Quarantined::Absent => {
                self.report_lost(digest, true).await?;
                Ok(false)
            }
            Quarantined::Moved => {
                self.heal.memory().counts.quarantined += 1;
                self.report_lost(digest, false).await?;
                Ok(false)
            }
            Quarantined::Sound => Ok(true),
            Quarantined::Full => Ok(false),
        }
    }

    /// The log decides first whether another copy is counted, then the bytes are moved: the last copy stays where it is,
    /// also when the nodes of the last two find them damaged at the same moment.
    async fn give_up_damaged(&self, digest: &Digest, others: usize) -> Result<bool> {
        let is_last = others == 0
            || match self.is_writable().await {
                true => match self.report_lost(digest, false).await {
                    Ok(()) => false,
                    Err(RegistryError::TooFewCopies { .. }) => true,
                    Err(error) => return Err(error),
                },
                false => return Ok(false),
            };
        if is_last {
            // Its good chunks may be all that is left. They are served on, and an operator is told.
            let is_new = self.list_damaged(digest, true).await;
            // A push may have put good bytes there while the old ones were read.
            if is_new && matches!(self.verify_at_once(digest).await, Ok(Verified::Sound(_))) {
                self.list_damaged(digest, false).await;
            }
            return Ok(false);
        }
        self.list_damaged(digest, false).await;
        match self.blobs.quarantine(digest).await.map_err(not_stored)? {
            Quarantined::Moved => self.heal.memory().counts.quarantined += 1,
            Quarantined::Full => {
                tracing::error!(%digest, "quarantine is full; discarding the damaged copy so that an intact copy can \
                     replace it");
            }
            Quarantined::Missing | Quarantined::Absent | Quarantined::Sound => {}
        }
        Ok(false)
    }

    async fn report_lost(&self, digest: &Digest, is_gone: bool) -> Result<()> {
        let lost = ReportLost {
            node: self.log.node_id(),
            digest: *digest,
            is_gone,
        };
        hit("lost_before_propose")?;
        self.upkeep(Command::ReportLost(lost)).await?;
        self.heal.memory().counts.reported_lost += 1;
        Ok(())
    }

    /// Whether this node keeps a damaged copy of the blob because it is the last one.
    pub(crate) async fn is_damaged(&self, digest: &Digest) -> bool {
        let damaged = self.blobs.damaged().await;
        damaged.is_ok_and(|damaged| damaged.contains(digest))
    }

    /// Remembers whether it does, also after a restart. True when that is new.
    pub(crate) async fn list_damaged(&self, digest: &Digest, is_damaged: bool) -> bool {
        if self.is_damaged(digest).await == is_damaged {
            return false;
        }
        let _turn = self.heal.listing.lock().await;
        let listed = async {
            let mut damaged = self.blobs.damaged().await?;
            let is_new = match is_damaged {
                true => damaged.len() < LISTED_MAX && damaged.insert(*digest),
                false => damaged.remove(digest),
            };
            if is_new {
                self.blobs.save_damaged(&damaged).await?;
            }
            Ok::<bool, BlobError>(is_new)
        };
        listed.await.unwrap_or_else(|error| {
            tracing::warn!(%digest, is_damaged, %error, "failed to update the list of damaged copies");
            false
        })
    }

    /// Damaged copies that were the last of their blob are looked at again once another copy is counted.
    pub(super) async fn look_again_at_damaged(self: &Arc<Self>) {
        for digest in self.blobs.damaged().await.unwrap_or_default() {
            let others = self.others(&digest);
            if !matches!(&others, Ok((true, 0))) {
                drop(self.suspect_copy(digest));
            }
        }
    }

    /// Whether the copy of this node is counted, and how many other nodes that are not down have one.
    fn others(&self, digest: &Digest) -> Result<(bool, usize)> {
        let me = self.log.node_id();
        let seen = self.look(|view| {
            let holders = query::blob(view, digest)?.map(|blob| blob.holders);
            let holders = holders.unwrap_or_default();
            let live = query::live_holders(view, &holders)?;
            let others = live.iter().filter(|node| **node != me);
            Ok((holders.contains(&me), others.count()))
        })?;
        Ok(seen.value)
    }
}
