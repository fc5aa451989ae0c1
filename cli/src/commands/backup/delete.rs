//! `clusterctl backup delete`.
//!
//! A backup ends with its `backup.json`, as it began to exist with it; what is left then is an unfinished one, which the
//! next run removes. Its blobs go last, those that no other backup names, unfinished ones included: see
//! [`super::lock`].

mod full;

use std::collections::{BTreeMap, BTreeSet};

use input::counted;
use oci::Digest;
use serde_json::json;

use super::DeleteArguments;
use super::layout::{self, BLOBS, Entry, Summary};
use super::lock::Lock;
use super::place::Place;
use super::source::{self, Entries};
use super::{claim, descent};
use crate::client::CommandError;
use crate::output::{self, Format};

/// Objects deleted at once.
const BATCH: usize = 1000;
/// A name that no object has.
const NOTHING: &str = "may-delete";

/// Deletes backups and says what went.
pub(super) async fn run(format: Format, arguments: DeleteArguments) -> Result<(), CommandError> {
    let place = Place::open(&arguments.from)?;
    let outcome = if arguments.dry_run {
        delete(&place, &arguments, None).await
    } else {
        delete_locked(&place, &arguments).await
    };
    let deleted = match (outcome, arguments.keep) {
        (Err(CommandError::Denied(_)), Some(count)) if arguments.if_allowed => {
            let all = layout::backup_ids(&place).await?;
            let denied = older(&place, &all, count, arguments.cluster.as_deref()).await?;
            println!("{:#}", json!({ "denied_backups": denied.len() }));
            return Ok(());
        }
        (outcome, _) => outcome?,
    };
    report(format, &arguments, &deleted);
    Ok(())
}

async fn delete_locked(
    place: &Place,
    arguments: &DeleteArguments,
) -> Result<Deleted, CommandError> {
    // A store that denies deletes would keep the lock for ever.
    place.remove(&[NOTHING.to_owned()]).await?;
    let deleted = match Lock::take(place).await {
        Ok(lock) => {
            let deleted = lock.hold(delete(place, arguments, Some(&lock))).await;
            let released = lock.release().await;
            let deleted = deleted??;
            released?;
            deleted
        }
        Err(CommandError::Full(cause)) => full::delete(place, arguments, &cause).await?,
        Err(error) => return Err(error),
    };
    super::reserve::fill(place).await;
    Ok(deleted)
}

/// What went, or would.
#[derive(Debug, Default)]
struct Deleted {
    backups: Vec<String>,
    blobs: u64,
    bytes: u64,
}

impl Deleted {
    fn count(&mut self, blobs: &[Blob]) {
        self.blobs += blobs.len() as u64;
        self.bytes += blobs.iter().map(|blob| blob.size_bytes).sum::<u64>();
    }
}

struct Blob {
    path: String,
    size_bytes: u64,
}

fn report(format: Format, arguments: &DeleteArguments, deleted: &Deleted) {
    let Deleted {
        backups,
        blobs,
        bytes,
    } = deleted;
    match format {
        Format::Json => {
            let document = json!({
                "backups": backups, "blobs": blobs, "bytes": bytes, "dry_run": arguments.dry_run,
            });
            println!("{document:#}");
        }
        Format::Table => {
            let what = match arguments.dry_run {
                true => "would delete",
                false => "deleted",
            };
            for id in backups {
                println!("{what} backup {id}");
            }
            println!(
                "{what} {}, {}",
                counted(blobs, "blob"),
                output::size(*bytes)
            );
        }
    }
}

/// Without a lock nothing is deleted, only counted.
async fn delete(
    place: &Place,
    arguments: &DeleteArguments,
    lock: Option<&Lock>,
) -> Result<Deleted, CommandError> {
    let (backups, kept) = choose(place, arguments, claim::needed).await?;
    let lists = Lists::open(place, &kept).await?;
    if let Some(lock) = lock {
        lock.check().await?;
        remove_backups(place, &backups).await?;
    }
    let mut deleted = Deleted {
        backups,
        ..Deleted::default()
    };
    delete_blobs(place, lists, lock, &mut deleted).await?;
    Ok(deleted)
}

/// Returns the IDs of the backups to delete and the IDs of the backups to keep. `in_use` returns the backups that are
/// being created or restored.
async fn choose(
    place: &Place,
    arguments: &DeleteArguments,
    in_use: impl AsyncFnOnce(&Place, &[String]) -> Result<BTreeSet<String>, CommandError>,
) -> Result<(Vec<String>, Vec<String>), CommandError> {
    let all = layout::backup_ids(place).await?;
    let mut backups = match arguments.keep {
        Some(count) => {
            let older = older(place, &all, count, arguments.cluster.as_deref()).await?;
            without_pending_fills(place, older).await?
        }
        None => named(&all, &arguments.ids)?,
    };
    let needed = in_use(place, &backups).await?;
    match needed.first() {
        Some(id) if arguments.keep.is_none() => {
            return Err(CommandError::Refused(format!(
                "backup {id} is being created or restored"
            )));
        }
        _ => backups.retain(|id| !needed.contains(id)),
    }
    let kept = all.into_iter().filter(|id| !backups.contains(id));
    let kept: Vec<String> = kept.collect();
    if arguments.keep.is_some() && !backups.is_empty() {
        require_restorable(place, &kept).await?;
    }
    Ok((backups, kept))
}

async fn without_pending_fills(
    place: &Place,
    ids: Vec<String>,
) -> Result<Vec<String>, CommandError> {
    let mut others = Vec::new();
    for id in ids {
        if claim::awaits_fill(place, &id).await? {
            eprintln!(
                "clusterctl: backup {id} is kept, because a cluster that was restored from it has \
                 yet to finish `backup fill`. If that cluster no longer exists, delete the backup \
                 by its ID"
            );
        } else {
            others.push(id);
        }
    }
    Ok(others)
}

async fn remove_backups(place: &Place, ids: &[String]) -> Result<(), CommandError> {
    for id in ids {
        // One after the other: without the first there is no backup.
        for path in layout::paths(id) {
            remove(place, &[path]).await?;
        }
        place.remove(&claim::paths(place, id).await?).await?;
    }
    Ok(())
}

/// Deletes the blobs that are in none of the remaining backups' lists. Without a lock, it only counts them.
async fn delete_blobs(
    place: &Place,
    mut lists: Lists,
    lock: Option<&Lock>,
    deleted: &mut Deleted,
) -> Result<(), CommandError> {
    for folder in blob_folders(place).await? {
        for blobs in unlisted(place, &folder, &mut lists).await?.chunks(BATCH) {
            if let Some(lock) = lock {
                lock.check().await?;
                remove_blobs(place, blobs).await?;
            }
            deleted.count(blobs);
        }
    }
    Ok(())
}

/// Returns the folders of blobs in ascending order.
async fn blob_folders(place: &Place) -> Result<Vec<String>, CommandError> {
    let mut all = Vec::new();
    for algorithm in place.folders(BLOBS).await? {
        let algorithm = format!("{BLOBS}/{algorithm}");
        let folders = place.folders(&algorithm).await?;
        all.extend(folders.iter().map(|folder| format!("{algorithm}/{folder}")));
    }
    Ok(all)
}

async fn remove_blobs(place: &Place, blobs: &[Blob]) -> Result<(), CommandError> {
    let paths = Vec::from_iter(blobs.iter().map(|blob| blob.path.clone()));
    remove(place, &paths).await
}

/// A proxy may confirm deletes that it does not pass on, so the first is checked.
async fn remove(place: &Place, paths: &[String]) -> Result<(), CommandError> {
    place.remove(paths).await?;
    match paths.first() {
        Some(path) if place.size(path).await?.is_some() => Err(CommandError::Refused(format!(
            "the store still has {path} after deleting it"
        ))),
        _ => Ok(()),
    }
}

/// The last backup of each cluster must not displace the others if its state is damaged.
async fn require_restorable(place: &Place, kept: &[String]) -> Result<(), CommandError> {
    let mut summaries = Vec::new();
    for id in kept {
        summaries.extend(Summary::load(place, id).await?);
    }
    for Summary { id, state, .. } in last_of_each_cluster(&summaries).into_values() {
        if let Some(problem) = source::file_problem(place, &layout::state_path(id), state).await? {
            return Err(CommandError::Refused(format!(
                "nothing was deleted, because backup {id} is damaged: {problem}. It is the newest \
                 backup of its cluster, so create a new backup first, or delete the damaged \
                 backup by its ID"
            )));
        }
    }
    Ok(())
}

fn last_of_each_cluster(summaries: &[Summary]) -> BTreeMap<&str, &Summary> {
    let mut sorted = Vec::from_iter(summaries);
    sorted.sort_by_key(|one| one.log_index);
    BTreeMap::from_iter(sorted.into_iter().map(|one| (&*one.cluster_id, one)))
}

/// The backups that are named, each of which has to be there.
fn named(all: &[String], ids: &[String]) -> Result<Vec<String>, CommandError> {
    match ids.iter().find(|id| !all.contains(id)) {
        Some(id) => Err(CommandError::Refused(format!("there is no backup {id}"))),
        None => Ok(ids.to_vec()),
    }
}

/// The backups that `--keep` deletes. Incomplete ones count for nothing, and go when all that stay are newer.
async fn older(
    place: &Place,
    all: &[String],
    count: usize,
    cluster: Option<&str>,
) -> Result<Vec<String>, CommandError> {
    let summaries = Summary::load_all(place).await?;
    if let Some(id) = cluster.filter(|id| summaries.iter().all(|one| one.cluster_id != *id)) {
        return Err(CommandError::Refused(format!(
            "there is no complete backup of cluster {id}"
        )));
    }
    let summaries = with_state(place, summaries).await?;
    let pruning = descent::prune(&summaries, count, cluster);
    for id in pruning.spared {
        eprintln!(
            "clusterctl: the backups of cluster {id} were not pruned, because another cluster was restored or \
             recovered from it. To prune them anyway, pass --cluster {id}"
        );
    }
    let complete = BTreeSet::from_iter(summaries.iter().map(|summary| &summary.id));
    let mut kept = complete.clone();
    kept.retain(|id| !pruning.deleted.contains(id.as_str()));
    let oldest = kept.first().copied();
    let goes = |id: &&String| match complete.contains(id) {
        true => !kept.contains(id),
        false => oldest.is_some_and(|oldest| *id < oldest),
    };
    Ok(all.iter().filter(goes).cloned().collect())
}

/// Leaves out the earlier backups whose state is missing or has the wrong size. Reading every state would cost too much;
/// [`require_restorable`] reads the last.
async fn with_state(place: &Place, summaries: Vec<Summary>) -> Result<Vec<Summary>, CommandError> {
    let mut damaged = BTreeSet::new();
    let last = last_of_each_cluster(&summaries);
    for one in &summaries {
        if last[&*one.cluster_id].log_index > one.log_index
            && place.size(&layout::state_path(&one.id)).await? != Some(one.state.bytes)
        {
            eprintln!(
                "clusterctl: the metadata of backup {} is damaged, so that backup does not count \
                 towards --keep",
                one.id
            );
            damaged.insert(one.id.clone());
        }
    }
    let intact = summaries
        .into_iter()
        .filter(|one| !damaged.contains(&one.id));
    Ok(intact.collect())
}

/// Returns the blobs in `folder` that are in none of the remaining backups' lists.
async fn unlisted(
    place: &Place,
    folder: &str,
    lists: &mut Lists,
) -> Result<Vec<Blob>, CommandError> {
    let (needed, mut blobs) = (lists.names_through(folder).await?, Vec::new());
    for (name, size_bytes) in place.sizes(folder).await? {
        let path = format!("{folder}/{name}");
        // Whatever is no blob was put there by somebody else.
        if !needed.contains(&name) && is_blob(&path) {
            blobs.push(Blob { path, size_bytes });
        }
    }
    Ok(blobs)
}

fn is_blob(path: &str) -> bool {
    let mut parts = path.split('/').skip(1);
    let (algorithm, digits) = (parts.next(), parts.nth(1));
    let text = algorithm
        .zip(digits)
        .map(|(algorithm, digits)| format!("{algorithm}:{digits}"));
    text.is_some_and(|text| {
        Digest::parse(&text).is_ok_and(|digest| layout::blob_path(&digest) == path)
    })
}

/// What the backups that stay need.
struct Lists(Vec<(Entries, Option<Entry>)>);

impl Lists {
    /// A list that is damaged would cost blobs: nothing is deleted then.
    async fn open(place: &Place, ids: &[String]) -> Result<Lists, CommandError> {
        let mut lists = Vec::new();
        for id in ids {
            let path = layout::list_path(id);
            let problem = match Summary::load(place, id).await? {
                Some(summary) => source::file_problem(place, &path, &summary.blob_list).await?,
                // Who makes it saves its list first, and waits then.
                None if place.read(&path).await?.is_none() => continue,
                None => None,
            };
            if let Some(problem) = problem {
                return Err(CommandError::Refused(format!(
                    "nothing was deleted: failed to read the blob list of backup {id}: {problem}"
                )));
            }
            let mut entries = Entries::open(place, id).await?;
            let first = entries.next().await?;
            lists.push((entries, first));
        }
        Ok(Lists(lists))
    }

    /// The names of the blobs in `folder`, and of those in folders before it that were not asked for.
    async fn names_through(&mut self, folder: &str) -> Result<BTreeSet<String>, CommandError> {
        let mut names = BTreeSet::new();
        for (entries, next) in &mut self.0 {
            while let Some(entry) = *next {
                if *layout::blob_folder(&entry.digest) > *folder {
                    break;
                }
                names.insert(layout::blob_name(&entry.digest));
                *next = entries.next().await?;
            }
        }
        Ok(names)
    }
}

#[cfg(test)]
mod tests;
