//! Deletes garbage from a bucket that is so far over its quota that it refuses writes even after the reserve is freed.
//!
//! A deletion normally follows a heartbeat and a flush of the journal. The heartbeat fences clones of the cluster, and
//! the flush ensures that a restore from the bucket does not need the deleted objects. Without those writes, an object
//! is deleted only if no live image needs it according to both this cluster's state and the journal. A clone or a
//! restore therefore loses no image whose deletion the bucket has not recorded.

use std::collections::BTreeSet;

use metadata::resource::Stored;
use proto::admin::BucketSweep;
use proto::resource::TrashedObject;

use crate::journal::Listed;
use crate::{Bucket, BucketError, Load, Result, ScratchState, keys};

/// The number of objects that are deleted before the write is tried again.
const BATCH: usize = 16;

type Trashed = Stored<TrashedObject>;

/// The state that a restore from the journal would get.
struct Recorded {
    /// The journal's objects at the time of loading. Any change means that the state must be loaded again.
    listed: Vec<Listed>,
    state: Box<dyn ScratchState>,
}

impl Recorded {
    /// Returns the keys of those objects that a live image needs.
    fn needed(&self, objects: &[Trashed]) -> Result<BTreeSet<String>> {
        let mut needed = BTreeSet::new();
        self.state.read(&mut |view| {
            for object in objects {
                if keys::is_of_live_image(view, &object.name)? {
                    needed.insert(object.name.clone());
                }
            }
            Ok(())
        })?;
        Ok(needed)
    }
}

async fn discard(recorded: &mut Option<Recorded>) {
    if let Some(recorded) = recorded.take() {
        recorded.state.discard().await;
    }
}

impl Bucket {
    /// Deletes the due objects of the trash until the bucket accepts writes again, or until none is left. Fails with
    /// `OverQuota` if writes are still refused and the journal needs some of the objects, or if there is no journal.
    pub(crate) async fn delete_over_quota(
        &self,
        is_due: &(dyn Fn(&Trashed) -> bool + Sync),
        sweep: &mut BucketSweep,
    ) -> Result<()> {
        let mut recorded = None;
        let outcome = self.delete_unneeded(&mut recorded, is_due, sweep).await;
        discard(&mut recorded).await;
        outcome.map_err(|error| match error {
            BucketError::Store(_) | BucketError::Timeout | BucketError::Failing(_) => {
                BucketError::NotFreed(error.to_string())
            }
            other => other,
        })
    }

    /// If one object cannot be deleted, the others are still tried and the error is returned at the end.
    async fn delete_unneeded(
        &self,
        recorded: &mut Option<Recorded>,
        is_due: &(dyn Fn(&Trashed) -> bool + Sync),
        sweep: &mut BucketSweep,
    ) -> Result<()> {
        let (mut after, mut outcome) = (None, Ok(()));
        loop {
            let mut page = self.trash_page(&mut after)?;
            page.retain(is_due);
            for batch in page.chunks(BATCH) {
                if self.is_writable_again(recorded).await? {
                    return Ok(());
                }
                let needed = recorded
                    .as_ref()
                    .ok_or(BucketError::OverQuota)?
                    .needed(batch)?;
                let unneeded = batch.iter().filter(|one| !needed.contains(&one.name));
                let deleted = self.delete_trashed(unneeded.cloned().collect(), true, sweep);
                outcome = outcome.and(deleted.await?.1);
                if !needed.is_empty() {
                    outcome = outcome.and(Err(BucketError::OverQuota));
                }
            }
            if after.is_none() {
                break;
            }
        }
        if outcome.is_err() && self.is_writable_again(recorded).await? {
            return Ok(());
        }
        outcome
    }

    /// Retries the heartbeat and the flush, and returns true if they succeed. If it returns false, it has confirmed
    /// from the owner object that this cluster still owns the bucket, and has brought `recorded` up to date.
    async fn is_writable_again(&self, recorded: &mut Option<Recorded>) -> Result<bool> {
        loop {
            match self.announce_deletes().await {
                Ok(()) => return Ok(true),
                Err(error) if error.is_full() => {}
                Err(error) => return Err(error),
            }
            let listed = self.store.list_metadata().await?;
            if recorded
                .as_ref()
                .is_some_and(|known| known.listed == listed)
            {
                return Ok(false);
            }
            discard(recorded).await;
            let head = self.own().await?.0.owner.head.unwrap_or_default();
            let replica = self.upkeep.replica.as_ref();
            // Delete nothing if there is no journal. This cluster might be a clone, and only the journal shows which
            // images the original cluster still needs.
            let (journal, state) = head
                .journal
                .zip(replica.and_then(|replica| replica.scratch_state()))
                .ok_or(BucketError::OverQuota)?;
            let state = &mut *recorded.insert(Recorded { listed, state }).state;
            // Loading the journal can take minutes, so the next iteration checks again that this cluster owns the bucket.
            Box::pin(self.read_journal(&journal, Load::Complete, state)).await?;
        }
    }
}
