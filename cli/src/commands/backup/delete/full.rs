//! Deletes backups from a store that is too full to accept the lock object, even after the placeholder file that
//! reserves space for the lock has been deleted.
//!
//! Deleting blobs without the lock is safe only while no new backup can start. A new backup must write its list of
//! blobs before it relies on any blob, and a store that is too full for the lock is too full for that list. This module
//! therefore tries to take the lock before each small batch of deletes. As soon as it gets the lock, it deletes the
//! remaining blobs in the usual way.

use std::collections::BTreeSet;

use super::super::layout::Summary;
use super::super::lock::Lock;
use super::super::place::Place;
use super::super::{DeleteArguments, claim, layout};
use super::{
    Deleted, Lists, blob_folders, choose, delete_blobs, remove_backups, remove_blobs, unlisted,
};
use crate::client::CommandError;

const BATCH: usize = 16;

/// Removes the chosen backups, and then the blobs that no remaining backup needs. `cause` is the error message with
/// which the store refused the lock.
pub(super) async fn delete(
    place: &Place,
    arguments: &DeleteArguments,
    cause: &str,
) -> Result<Deleted, CommandError> {
    let (backups, kept) = choose(place, arguments, marked_in_use).await?;
    let listed = with_lists(place, kept).await?;
    let lists = Lists::open(place, &listed).await?;
    remove_backups(place, &backups).await?;
    let mut deleted = Deleted {
        backups,
        ..Deleted::default()
    };
    if let Some(lock) = delete_until_locked(place, &listed, lists, &mut deleted).await? {
        let rest = async {
            let lists = Lists::open(place, &layout::backup_ids(place).await?).await?;
            delete_blobs(place, lists, Some(&lock), &mut deleted).await
        };
        let outcome = lock.hold(rest).await;
        let released = lock.release().await;
        outcome?.and(released)?;
    } else if deleted.backups.is_empty() && deleted.blobs == 0 {
        return Err(CommandError::Full(format!(
            "the store is full, and none of its data can be deleted safely ({cause}); raise its \
             quota, enlarge it, or keep fewer backups"
        )));
    }
    Ok(deleted)
}

/// Returns the backups that have an in-use marker. A running process cannot renew its marker in a full store, so a
/// backup counts as in use even if its marker is never renewed.
async fn marked_in_use(place: &Place, ids: &[String]) -> Result<BTreeSet<String>, CommandError> {
    let mut marked = BTreeSet::new();
    for id in ids {
        if !claim::paths(place, id).await?.is_empty() {
            marked.insert(id.clone());
        }
    }
    Ok(marked)
}

/// Returns `ids` without the unfinished backups that have not saved their list of blobs yet.
async fn with_lists(place: &Place, ids: Vec<String>) -> Result<Vec<String>, CommandError> {
    let mut found = Vec::new();
    for id in ids {
        let has_list = place.size(&layout::list_path(&id)).await?.is_some();
        // If a complete backup has lost its list of blobs, keep the backup in the result. The attempt to open its list
        // then reports the damage.
        if has_list || Summary::load(place, &id).await?.is_some() {
            found.push(id);
        }
    }
    Ok(found)
}

/// Deletes unused blobs in batches until the store has room for the lock, and then returns the lock. Returns `None` if
/// all unused blobs were deleted before the lock could be taken.
async fn delete_until_locked(
    place: &Place,
    listed: &[String],
    mut lists: Lists,
    deleted: &mut Deleted,
) -> Result<Option<Lock>, CommandError> {
    for folder in blob_folders(place).await? {
        for blobs in unlisted(place, &folder, &mut lists).await?.chunks(BATCH) {
            match Lock::take_if_room(place).await {
                Err(CommandError::Full(_)) => {}
                taken => return taken.map(Some),
            }
            // A backup that began while the store briefly had room may rely on these blobs.
            let mut others = layout::backup_ids(place).await?;
            others.retain(|id| !listed.contains(id));
            if let Some(id) = with_lists(place, others).await?.first() {
                return Err(CommandError::Refused(format!(
                    "backup {id} began while blobs were being deleted from the full store; repeat \
                     this command to delete the remaining blobs"
                )));
            }
            remove_blobs(place, blobs).await?;
            deleted.count(blobs);
        }
    }
    Ok(None)
}
