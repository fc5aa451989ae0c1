//! Deletes garbage from a bucket that is so far over its quota that it refuses writes even after the reserve is freed.
//!
//! Before objects are deleted, the leader normally writes a heartbeat and flushes the journal. The heartbeat fences
//! clones of the cluster, and the flush ensures that a restore from the bucket does not need the deleted objects.
//!
//! A bucket that is over its quota refuses both writes. An object is therefore deleted only if no live image needs it,
//! according to both this cluster's state and the journal. As a result, a clone or a restored cluster can lose an image
//! only if the bucket has recorded the deletion of that image.

use std::collections::BTreeSet;

use metadata::resource::Stored;
use proto::admin::BucketSweep;
use proto::resource::TrashedObject;

use crate::journal::Listed;
use crate::{Bucket, BucketError, Load, Result, ScratchState, keys};

/// The number of objects to delete between two attempts to write to the bucket.
const BATCH: usize = 16;

type Trashed = Stored<TrashedObject>;

/// The state that a restore from the bucket's journal would produce.
struct Recorded {
    /// The objects that made up the journal when the state was loaded. If this list changes, the state must be loaded
    /// again.
    listed: Vec<Listed>,
    state: Box<dyn ScratchState>,
}

impl Recorded {
    /// Returns the keys of the entries in `objects` that hold a blob of an image that has not been deleted.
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
    /// Deletes the objects in the trash that are due for deletion, until the bucket accepts writes again or no such
    /// object is left.
    ///
    /// If the bucket keeps refusing writes, this fails with `OverQuota` in two cases: the journal needs some of the
    /// objects, or there is no journal.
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

    /// Deletes the due objects that no live image in the journal needs. If one object cannot be deleted, the others are
    /// still tried and the error is returned at the end.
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

    /// Tries again to write a heartbeat and flush the journal, and returns true if both succeed. Before it returns
    /// false, this function confirms from the owner object that this cluster still owns the bucket, and brings
    /// `recorded` up to date.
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
