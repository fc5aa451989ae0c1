//! Who needs a backup just now: one that is being made, or restored somewhere, is not deleted.
//!
//! As with [`super::lock`], an object is written again and again, and one that stays as it is was left by a process that died.
//! Whoever needs a backup writes first, and waits then until nobody deletes; whoever deletes has the lock first, and looks then.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};

use super::layout::BACKUPS;
use super::lock;
use super::place::Place;
use crate::client::CommandError;

/// How the names of these objects begin.
const NAME: &str = "used-";
/// The name prefix of the marker that exists until a restore's blobs are filled in. The rest of the name is the new
/// cluster's ID. No process renews this marker, so versions before 0.6.0 treat it as stale and ignore it.
const FILL_NAME: &str = "used-for-fill-";
const MAX_BYTES: u64 = 1000;
/// Between two writes.
const RENEWAL: Duration = Duration::from_secs(2);
/// Whoever did not write for so long is dead.
const PATIENCE: Duration = Duration::from_secs(15);
/// Between two looks.
const PAUSE: Duration = Duration::from_millis(500);

/// Somebody needs a backup as long as this lives.
pub(super) struct Claim {
    place: Place,
    path: String,
    /// Dropping it stops the renewals.
    held: oneshot::Sender<()>,
    renewing: JoinHandle<()>,
}

impl Claim {
    /// Says so, and waits until nobody deletes. The backup may be gone then.
    pub(super) async fn begin(place: &Place, id: &str) -> Result<Claim, CommandError> {
        let path = format!("{BACKUPS}/{id}/{NAME}{:016x}", rand::random::<u64>());
        write(place, &path, 0).await?;
        let (renewed, renewed_path) = (place.clone(), path.clone());
        let (held, mut ended) = oneshot::channel();
        let renewing = tokio::spawn(async move {
            let mut renewals = 0;
            while timeout(RENEWAL, &mut ended).await.is_err() {
                renewals += 1;
                // What fails now may work the next time, in time.
                let _ = write(&renewed, &renewed_path, renewals).await;
            }
        });
        let claim = Claim {
            place: place.clone(),
            path,
            held,
            renewing,
        };
        lock::wait_until_free(place).await?;
        Ok(claim)
    }

    /// Lets the backup go. One that is not let go is taken for dead after a while.
    pub(super) async fn end(self) {
        drop(self.held);
        // A write cannot be cancelled: one in flight would recreate the object after its removal.
        let _ = self.renewing.await;
        let _ = self.place.remove(std::slice::from_ref(&self.path)).await;
    }
}

fn fill_path(id: &str, cluster_id: &str) -> String {
    format!("{BACKUPS}/{id}/{FILL_NAME}{cluster_id}")
}

/// Protects a backup from pruning until the cluster that was restored from it has all its blobs.
pub(super) async fn mark_for_fill(
    place: &Place,
    id: &str,
    cluster_id: &str,
) -> Result<(), CommandError> {
    write(place, &fill_path(id, cluster_id), 0).await
}

pub(super) async fn unmark_for_fill(
    place: &Place,
    id: &str,
    cluster_id: &str,
) -> Result<(), CommandError> {
    let path = fill_path(id, cluster_id);
    // Check first whether the marker exists, so that a fill needs delete permission only if there is a marker to delete.
    if place.size(&path).await?.is_some() {
        place.remove(&[path]).await?;
    }
    Ok(())
}

/// Returns true if some restored cluster has yet to fill in the backup's blobs.
pub(super) async fn awaits_fill(place: &Place, id: &str) -> Result<bool, CommandError> {
    let (start, markers) = (fill_path(id, ""), paths(place, id).await?);
    Ok(markers.iter().any(|path| path.starts_with(&start)))
}

async fn write(place: &Place, path: &str, renewals: u64) -> Result<(), CommandError> {
    let mut writer = place.writer(path, 0);
    writer.write(format!("{renewals}\n").as_bytes()).await?;
    writer.finish().await
}

/// What all who need one of these backups, or needed it when they died, have written.
async fn written(
    place: &Place,
    ids: &[String],
) -> Result<BTreeMap<String, (String, Vec<u8>)>, CommandError> {
    let mut found = BTreeMap::new();
    for id in ids {
        for path in paths(place, id).await? {
            if let Some(text) = place.read_small(&path, MAX_BYTES).await? {
                found.insert(path, (id.clone(), text));
            }
        }
    }
    Ok(found)
}

/// The objects of those who need a backup, or needed it when they died.
pub(super) async fn paths(place: &Place, id: &str) -> Result<Vec<String>, CommandError> {
    let folder = format!("{BACKUPS}/{id}");
    let names = place.sizes(&folder).await?.into_keys();
    let names = names.filter(|name| name.starts_with(NAME));
    Ok(names.map(|name| format!("{folder}/{name}")).collect())
}

/// Those of the backups that somebody needs. It takes a while when somebody died.
pub(super) async fn needed(
    place: &Place,
    ids: &[String],
) -> Result<BTreeSet<String>, CommandError> {
    let first = written(place, ids).await?;
    let claimed: BTreeSet<&String> = first.values().map(|(id, _)| id).collect();
    let mut needed = BTreeSet::new();
    let began = Instant::now();
    while claimed.iter().any(|id| !needed.contains(*id)) && began.elapsed() < PATIENCE {
        tokio::time::sleep(PAUSE).await;
        let now = written(place, ids).await?;
        let moved = now
            .iter()
            .filter(|(path, now)| first.get(*path) != Some(*now));
        needed.extend(moved.map(|(_, (id, _))| id.clone()));
    }
    Ok(needed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_backup_is_needed_as_long_as_somebody_lives_who_said_so() {
        let directory = tempfile::tempdir().unwrap();
        let place = Place::create(directory.path().to_str().unwrap())
            .await
            .unwrap();
        let ids = ["a", "b", "c"].map(str::to_owned);
        assert!(needed(&place, &ids).await.unwrap().is_empty());
        let [living, dead] = ["a", "b"].map(|id| Claim::begin(&place, id));
        let (living, dead) = (living.await.unwrap(), dead.await.unwrap());
        drop(dead);
        let found = needed(&place, &ids).await.unwrap();
        assert_eq!(found.into_iter().collect::<Vec<_>>(), ["a"]);
        living.end().await;
        assert_eq!(paths(&place, "a").await.unwrap(), [""; 0]);
        assert_eq!(paths(&place, "b").await.unwrap().len(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn a_claim_ended_during_a_renewal_leaves_nothing() {
        let directory = tempfile::tempdir().unwrap();
        let place = Place::open(directory.path().to_str().unwrap()).unwrap();
        for _ in 0..20 {
            let claim = Claim::begin(&place, "a").await.unwrap();
            tokio::time::sleep(RENEWAL).await;
            tokio::task::yield_now().await;
            claim.end().await;
            // Paused time advances only after every file operation has ended.
            tokio::time::sleep(PAUSE).await;
            assert_eq!(paths(&place, "a").await.unwrap(), [""; 0]);
        }
    }
}
