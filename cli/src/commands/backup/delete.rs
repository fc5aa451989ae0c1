//! `clusterctl backup delete`.
//!
//! A backup ends with its `backup.json`, as it began to exist with it; what is left then is an unfinished one, which the
//! next run removes. Its blobs go last, those that no other backup names, unfinished ones included: see
//! [`super::lock`].

use std::collections::BTreeSet;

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

/// Deletes backups and says what went.
pub(super) async fn run(format: Format, arguments: DeleteArguments) -> Result<(), CommandError> {
    let place = Place::open(&arguments.from)?;
    let deleted = match arguments.dry_run {
        true => delete(&place, &arguments, None).await?,
        false => {
            let lock = Lock::take(&place).await?;
            let deleted = lock.hold(delete(&place, &arguments, Some(&lock))).await;
            let released = lock.release().await;
            let deleted = deleted??;
            released?;
            deleted
        }
    };
    report(format, &arguments, &deleted);
    Ok(())
}

/// What went, or would.
#[derive(Debug, Default)]
struct Deleted {
    backups: Vec<String>,
    blobs: u64,
    bytes: u64,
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
    let all = layout::backup_ids(place).await?;
    let mut backups = match arguments.keep {
        Some(count) => older(place, &all, count, arguments.cluster.as_deref()).await?,
        None => named(&all, &arguments.ids)?,
    };
    let needed = claim::needed(place, &backups).await?;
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
    let mut lists = Lists::open(place, &kept).await?;
    if let Some(lock) = lock {
        lock.check().await?;
        for id in &backups {
            // One after the other: without the first there is no backup.
            for path in layout::paths(id) {
                place.remove(&[path]).await?;
            }
            place.remove(&claim::paths(place, id).await?).await?;
        }
    }
    let mut deleted = Deleted {
        backups,
        ..Deleted::default()
    };
    for algorithm in place.folders(BLOBS).await? {
        let algorithm = format!("{BLOBS}/{algorithm}");
        for folder in place.folders(&algorithm).await? {
            let folder = format!("{algorithm}/{folder}");
            let needed = lists.names_through(&folder).await?;
            delete_others(place, &folder, &needed, lock, &mut deleted).await?;
        }
    }
    Ok(deleted)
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
    let pruning = descent::prune(&summaries, count, cluster);
    for id in pruning.spared {
        eprintln!(
            "clusterctl: cluster {id} has a successor that lacks its last backups, so they stay; --cluster {id} prunes them"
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

/// Deletes from a folder the blobs that nobody needs.
async fn delete_others(
    place: &Place,
    folder: &str,
    needed: &BTreeSet<String>,
    lock: Option<&Lock>,
    deleted: &mut Deleted,
) -> Result<(), CommandError> {
    let mut paths = Vec::new();
    for (name, size_bytes) in place.sizes(folder).await? {
        let path = format!("{folder}/{name}");
        // Whatever is no blob was put there by somebody else.
        if !needed.contains(&name) && is_blob(&path) {
            deleted.blobs += 1;
            deleted.bytes += size_bytes;
            paths.push(path);
        }
    }
    if let Some(lock) = lock {
        for paths in paths.chunks(BATCH) {
            lock.check().await?;
            place.remove(paths).await?;
        }
    }
    Ok(())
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
mod tests {
    use std::task::Poll;

    use super::super::claim::Claim;
    use super::super::layout::tests::entry;
    use super::*;

    async fn write(place: &Place, path: &str, text: &str) {
        let mut writer = place.writer(path, 0);
        writer.write(text.as_bytes()).await.unwrap();
        writer.finish().await.unwrap();
    }

    /// A backup of `cluster` with blobs of these contents.
    async fn save(place: &Place, id: &str, cluster: &str, contents: &[&str], is_complete: bool) {
        let mut entries: Vec<Entry> = contents.iter().map(|content| entry(content)).collect();
        entries.sort();
        let mut list = source::Measured::default();
        let text: String = entries.iter().map(Entry::line).collect();
        list.add(text.as_bytes());
        write(place, &layout::list_path(id), &text).await;
        write(place, &layout::state_path(id), "state").await;
        for content in contents {
            write(place, &layout::blob_path(&entry(content).digest), content).await;
        }
        if is_complete {
            let mut summary = Summary::new(cluster.to_owned(), 1);
            summary.id = id.to_owned();
            summary.blob_list = list.summary();
            summary.save(place).await.unwrap();
        }
    }

    async fn blobs(place: &Place, contents: &[&str]) -> String {
        let mut found = String::new();
        for content in contents {
            let path = layout::blob_path(&entry(content).digest);
            if place.read(&path).await.unwrap().is_some() {
                found += content;
            }
        }
        found
    }

    fn arguments(place: &tempfile::TempDir, ids: &[&str], keep: Option<usize>) -> DeleteArguments {
        DeleteArguments {
            ids: ids.iter().map(ToString::to_string).collect(),
            keep,
            cluster: None,
            from: place.path().to_str().unwrap().to_owned(),
            dry_run: false,
        }
    }

    /// The result of `work`, unless it is dropped before: after so many steps.
    async fn interrupted<T>(work: impl Future<Output = T>, steps: usize) -> Option<T> {
        let (mut work, mut left) = (std::pin::pin!(work), steps);
        std::future::poll_fn(|context| match left {
            0 => Poll::Ready(None),
            _ => {
                left -= 1;
                work.as_mut().poll(context).map(Some)
            }
        })
        .await
    }

    /// The lock is not renewed, so its time must not pass with that of a slow disk.
    #[tokio::test(start_paused = true)]
    async fn whenever_it_is_interrupted_every_backup_is_whole_and_the_next_run_ends_it() {
        let elsewhere = tempfile::tempdir().unwrap();
        let locked = Place::open(elsewhere.path().to_str().unwrap()).unwrap();
        let lock = Lock::take(&locked).await.unwrap();
        for steps in 1.. {
            let directory = tempfile::tempdir().unwrap();
            let place = Place::open(directory.path().to_str().unwrap()).unwrap();
            save(&place, "1", "one", &["a", "b"], true).await;
            save(&place, "2", "one", &["b", "c"], true).await;
            let keeping = arguments(&directory, &[], Some(1));
            let done = interrupted(delete(&place, &keeping, Some(&lock)), steps).await;
            for (id, needed) in [("1", ["a", "b"]), ("2", ["b", "c"])] {
                if Summary::load(&place, id).await.unwrap().is_some() {
                    assert_eq!(blobs(&place, &needed).await, needed.concat(), "{steps}");
                }
            }
            delete(&place, &keeping, Some(&lock)).await.unwrap();
            assert_eq!(layout::backup_ids(&place).await.unwrap(), ["2"], "{steps}");
            assert_eq!(blobs(&place, &["a", "b", "c"]).await, "bc", "{steps}");
            if let Some(done) = done {
                assert_eq!(done.unwrap().blobs, 1);
                assert!(steps > 10, "it was never interrupted");
                break;
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn what_is_being_made_or_restored_stays() {
        let directory = tempfile::tempdir().unwrap();
        let place = Place::open(directory.path().to_str().unwrap()).unwrap();
        save(&place, "1", "one", &["a"], true).await;
        save(&place, "2", "two", &["b"], false).await;
        save(&place, "3", "one", &["c"], true).await;
        let claims = [
            Claim::begin(&place, "1").await.unwrap(),
            Claim::begin(&place, "2").await.unwrap(),
        ];
        let keeping = arguments(&directory, &[], Some(1));
        let lock = Lock::take(&place).await.unwrap();
        let run = async |arguments: &DeleteArguments| {
            let deleted = delete(&place, arguments, Some(&lock)).await;
            deleted.map(|deleted| deleted.backups.concat())
        };
        assert_eq!(run(&keeping).await.unwrap(), "");
        let named = arguments(&directory, &["2"], None);
        let refused = run(&named).await.unwrap_err().to_string();
        assert!(
            refused.contains("is being created or restored"),
            "{refused}"
        );
        assert_eq!(blobs(&place, &["a", "b", "c"]).await, "abc");
        for claim in claims {
            claim.end().await;
        }
        assert_eq!(run(&keeping).await.unwrap(), "12");
        assert_eq!(layout::backup_ids(&place).await.unwrap(), ["3"]);
    }

    #[tokio::test(start_paused = true)]
    async fn what_another_backup_needs_stays() {
        let directory = tempfile::tempdir().unwrap();
        let place = Place::create(directory.path().to_str().unwrap())
            .await
            .unwrap();
        let all = ["a", "b", "c", "d", "e", "f"];
        save(&place, "1", "one", &["a", "b"], true).await;
        save(&place, "2", "one", &["b", "f"], false).await;
        save(&place, "3", "two", &["c"], true).await;
        save(&place, "4", "one", &["c", "d"], true).await;
        save(&place, "5", "one", &["e"], false).await;
        write(&place, "blobs/sha256/aa/README", "of somebody else").await;

        let keeping = arguments(&directory, &[], Some(1));
        let counted = delete(&place, &keeping, None).await.unwrap();
        assert_eq!((counted.blobs, counted.bytes), (3, 3));
        assert_eq!(blobs(&place, &all).await, "abcdef", "only counted");

        let lock = Lock::take(&place).await.unwrap();
        let deleted = delete(&place, &keeping, Some(&lock)).await.unwrap();
        assert_eq!(deleted.backups, ["1", "2"]);
        assert_eq!(layout::backup_ids(&place).await.unwrap(), ["3", "4", "5"]);
        assert_eq!(blobs(&place, &all).await, "cde", "one is being made");
        assert!(
            place
                .read("blobs/sha256/aa/README")
                .await
                .unwrap()
                .is_some()
        );

        let unknown = delete(&place, &arguments(&directory, &["1"], None), Some(&lock)).await;
        assert!(
            unknown
                .unwrap_err()
                .to_string()
                .contains("there is no backup 1")
        );
        write(&place, &layout::list_path("4"), "").await;
        let named = arguments(&directory, &["5"], None);
        let refused = delete(&place, &named, Some(&lock)).await.unwrap_err();
        assert!(
            refused.to_string().contains("blob list of backup 4"),
            "{refused}"
        );
        assert_eq!(blobs(&place, &all).await, "cde", "nothing was deleted");
        let both = arguments(&directory, &["4", "5"], None);
        delete(&place, &both, Some(&lock)).await.unwrap();
        assert_eq!(blobs(&place, &all).await, "c");
    }
}
