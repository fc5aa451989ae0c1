//! Deleting never harms a backup that stays.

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
        let mut state = source::Measured::default();
        state.add(b"state");
        summary.state = state.summary();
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
        if_allowed: false,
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
async fn a_damaged_backup_displaces_no_intact_one() {
    let directory = tempfile::tempdir().unwrap();
    let place = Place::open(directory.path().to_str().unwrap()).unwrap();
    save(&place, "1", "one", &["a"], true).await;
    save(&place, "2", "one", &["b"], true).await;
    write(&place, &layout::state_path("2"), "STATE").await;
    let lock = Lock::take(&place).await.unwrap();
    let refused = delete(&place, &arguments(&directory, &[], Some(1)), Some(&lock)).await;
    assert!(refused.unwrap_err().to_string().contains("2 is damaged"));
    assert_eq!(layout::backup_ids(&place).await.unwrap(), ["1", "2"]);
}

#[tokio::test(start_paused = true)]
async fn an_earlier_backup_with_a_cut_state_does_not_count() {
    let directory = tempfile::tempdir().unwrap();
    let place = Place::open(directory.path().to_str().unwrap()).unwrap();
    for (log_index, id) in (1..).zip(["1", "2", "3", "4"]) {
        save(&place, id, "one", &[id], true).await;
        let mut summary = Summary::load(&place, id).await.unwrap().unwrap();
        summary.log_index = log_index;
        summary.save(&place).await.unwrap();
    }
    write(&place, &layout::state_path("3"), "sta").await;
    let lock = Lock::take(&place).await.unwrap();
    let deleted = delete(&place, &arguments(&directory, &[], Some(2)), Some(&lock)).await;
    assert_eq!(deleted.unwrap().backups, ["1"]);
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

#[tokio::test(start_paused = true)]
async fn pruning_keeps_a_backup_until_its_restore_has_filled_in_the_blobs() {
    let directory = tempfile::tempdir().unwrap();
    let place = Place::open(directory.path().to_str().unwrap()).unwrap();
    save(&place, "1", "one", &["a"], true).await;
    save(&place, "2", "one", &["b"], true).await;
    let keeping = arguments(&directory, &[], Some(1));
    claim::mark_for_fill(&place, "1", "two").await.unwrap();
    delete_locked(&place, &keeping).await.unwrap();
    assert_eq!(blobs(&place, &["a", "b"]).await, "ab");
    claim::unmark_for_fill(&place, "1", "two").await.unwrap();
    delete_locked(&place, &keeping).await.unwrap();
    assert_eq!(blobs(&place, &["a", "b"]).await, "b");
}
