//! Blobs that are large enough for direct writes.

use std::time::Duration;

use super::*;

const LARGE: usize = 12_345_678;

#[tokio::test]
async fn direct_and_cached_writes_make_one_file() {
    // Not in /tmp, which may be a tmpfs without direct I/O.
    let beside = std::env::current_exe().expect("a path");
    let directory = tempfile::tempdir_in(beside.parent().expect("a parent")).expect("a directory");
    let options = BlobOptions {
        direct_after_bytes: Some(1),
        ..BlobOptions::default()
    };
    let store = DirectoryBlobs::open(directory.path(), options).expect("opens");
    for (seed, piece_bytes) in [(1, 1001), (2, 70_001), (3, 512 << 10)] {
        let blob = bytes(LARGE, seed);
        let mut staged = store.stage("large").await.expect("staged");
        for at in (0..LARGE).step_by(piece_bytes) {
            let end = LARGE.min(at + piece_bytes);
            staged.append(blob.slice(at..end)).await.expect("appended");
            if (at..end).contains(&(LARGE / 2)) {
                assert_eq!(staged.settle().await.expect("durable"), end as u64);
                let start = staged.reader().read_at(3 << 20, 9).await.expect("read");
                assert_eq!(start, blob[3 << 20..][..9]);
                drop(staged);
                staged = store.stage("large").await.expect("resumed");
            }
        }
        let done = store.commit(staged, &digest(&blob), ticket(1)).await;
        assert!(done.is_ok(), "committed");
        assert!(is_whole(&store, &blob).await);
    }
}

#[tokio::test]
async fn a_pin_relies_on_the_commit_only_while_the_file_is_unchanged() {
    let directory = tempfile::tempdir().expect("a directory");
    let (store, blob) = (open(directory.path()), bytes(LARGE, 1));
    put(&store, &blob, ticket(1)).await;
    let pin = async |number| {
        store
            .pin(&digest(&blob), ticket(number))
            .await
            .expect("asked")
    };
    assert!(pin(2).await.is_some());
    assert_eq!(
        store.pins(&digest(&blob)).await.expect("read"),
        [ticket(1), ticket(2)]
    );
    // One tick of the file system's clock.
    tokio::time::sleep(Duration::from_millis(20)).await;
    std::fs::write(blob_path(&store, &digest(&blob)), vec![0; LARGE]).expect("overwritten");
    assert!(pin(3).await.is_none());
}

#[tokio::test]
async fn an_upload_stays_in_the_page_cache_and_a_replica_does_not() {
    let directory = tempfile::tempdir().expect("a directory");
    let store = DirectoryBlobs::open(directory.path(), BlobOptions::default()).expect("opens");
    let staged = store.stage("large").await.expect("staged");
    let is_direct = || [15, 16, 511, 512].map(|mib| staged.is_direct(mib << 20));
    assert_eq!(is_direct(), [false, false, false, true]);
    staged.mark_replica();
    assert_eq!(is_direct(), [false, true, true, true]);
}
