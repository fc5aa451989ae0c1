//! Implements `clusterctl bucket claim`, which makes this cluster the owner of the prefix.

use std::sync::atomic::Ordering;
use std::time::Duration;

use metadata::bucket::History;
use metadata::command::{ChangeResources, Command};
use metadata::entry::OPERATOR;
use metadata::resource::{self, SINGLETON};
use tokio::time::{Instant, sleep};

use crate::lease::Facts;
use crate::owner::{Owner, Read};
use crate::status::InUse;
use crate::{Bucket, BucketError, Result};

/// How long to wait for the previous owner's lease to expire. This is longer than the longest possible lease.
const TAKE_OVER_TIMEOUT: Duration = Duration::from_secs(240);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

impl Bucket {
    /// Makes this cluster the owner of the prefix at an operator's request. Fails while the current owner is still
    /// running.
    pub async fn take_over(&self) -> Result<()> {
        match self.own().await {
            Err(
                BucketError::Fenced
                | BucketError::Foreign(_)
                | BucketError::Other(_)
                | BucketError::Ownerless
                | BucketError::OwnerDamaged,
            ) => {}
            Ok(_) => return self.accept_move().await,
            Err(error) => return Err(error),
        }
        let Facts {
            cluster_id,
            used,
            mut history,
            revision,
        } = self.facts()?;
        let mut used = used.ok_or(BucketError::NotInUse)?;
        // The new owner object gets a fresh heartbeat, so that every other clone of this cluster is fenced.
        let mut new = Owner {
            cluster_id,
            head: None,
        };
        let head = self.next_head(&new).after(&history);
        let mut read = self.store.owner().await;
        if matches!(read, Err(BucketError::OwnerDamaged)) {
            // The read may have failed only temporarily. Wait for one lease period and read again, to detect an owner
            // that is still running.
            sleep(head.lease()).await;
            read = self.store.owner().await;
        }
        let is_damaged = matches!(read, Err(BucketError::OwnerDamaged));
        match if is_damaged { None } else { read? } {
            None => {
                head.add_to(&mut history);
                new.head = Some(head);
            }
            Some(Read { owner, .. }) if self.store.has_stopped(&owner).await? => {
                owner.head.iter().for_each(|head| head.add_to(&mut history));
                used.owner = owner.cluster_id;
                history.claimed_checkpoint = owner
                    .head
                    .and_then(|head| head.journal)
                    .unwrap_or_default()
                    .checkpoint;
            }
            Some(read) => return Err(BucketError::Live(read.owner.cluster_id)),
        }
        (history.is_fenced, history.seen_beat) = (false, 0);
        history.restored_owner.clear();
        let change = ChangeResources {
            puts: vec![
                resource::put_command::<History>(SINGLETON, history, Some(revision))?,
                resource::put_command::<InUse>(SINGLETON, used, None)?,
            ],
            deletes: Vec::new(),
        };
        self.propose_as(OPERATOR, Command::ChangeResources(change))
            .await?;
        if is_damaged {
            self.store.overwrite_owner(&new).await?;
        } else if new.head.is_some() {
            self.store.replace_owner(None, &new).await?;
        }
        // The bucket may lack objects that this cluster needs, so request a check of the whole bucket.
        self.wants_walk.store(true, Ordering::Relaxed);
        self.await_lease().await
    }

    /// Accepts that the cluster has moved to a copy of its bucket, by discarding the results of all nodes' bucket
    /// checks. The leader then continues with its own bucket. A follower that uses a different bucket fails its next
    /// check.
    async fn accept_move(&self) -> Result<()> {
        if self.require_live(false).is_ok() {
            return Ok(());
        }
        let change = ChangeResources {
            puts: Vec::new(),
            deletes: self.forget_proofs()?,
        };
        self.propose_as(OPERATOR, Command::ChangeResources(change))
            .await?;
        self.require_writable().await
    }

    /// Waits until the previous owner's lease has expired and the leader has taken it over.
    async fn await_lease(&self) -> Result<()> {
        let deadline = Instant::now() + TAKE_OVER_TIMEOUT;
        loop {
            match self.register().await {
                Err(BucketError::Live(_)) if Instant::now() < deadline => {
                    sleep(POLL_INTERVAL).await
                }
                outcome => return outcome.map(drop),
            }
        }
    }
}
