//! A node whose blob disk hangs: no request waits for ever, and reads continue from another holder.

use std::assert_matches;
use std::sync::Arc;

use bytes::Bytes;
use metadata::ids::NodeId;
use metadata::memory::MemoryLog;
use storage::blob::MemoryBlobs;

use super::fixture::*;
use crate::RegistryError;

/// Returns `count` nodes with `copies` of one blob. Node 1 has a copy, and its disk hangs.
async fn with_hung_disk(count: u32, copies: u32) -> (Cluster, Bytes) {
    let mut cluster = Cluster::memory(0, 1, 1);
    let ids = Vec::from_iter((1..=count.into()).map(NodeId));
    cluster.log = MemoryLog::with_nodes(&ids, copies, copies).unwrap();
    let stores = Vec::from_iter(ids.iter().map(|_| MemoryBlobs::new()));
    for (id, store) in ids.iter().zip(&stores) {
        cluster.start(*id, Arc::new(store.clone()));
    }
    let blob = pattern(600_000, 1);
    push(cluster.registry(1), &repository(), &blob)
        .await
        .unwrap();
    stores[0].set_hung(true);
    (cluster, blob)
}

#[tokio::test(start_paused = true)]
async fn a_read_that_hangs_continues_from_another_holder() {
    let (cluster, blob) = with_hung_disk(2, 2).await;
    let served = read(cluster.registry(1), &repository(), &sha256(&blob)).await;
    assert_eq!(served.unwrap(), blob);
    assert_eq!(cluster.holders(&sha256(&blob)), [1, 2]);
}

#[tokio::test(start_paused = true)]
async fn without_another_holder_reads_and_pushes_fail_instead_of_hanging() {
    let (cluster, blob) = with_hung_disk(1, 1).await;
    let served = read(cluster.registry(1), &repository(), &sha256(&blob)).await;
    assert!(served.is_err());
    let pushed = push(cluster.registry(1), &repository(), &pattern(600_000, 2)).await;
    assert_matches!(pushed, Err(RegistryError::Unwritable));
}

#[tokio::test(start_paused = true)]
async fn a_blob_on_a_hung_disk_is_pushed_again_only_if_another_holder_works() {
    for (count, is_unreadable) in [(2, true), (1, false)] {
        let (cluster, blob) = with_hung_disk(count, 1).await;
        assert_eq!(cluster.holders(&sha256(&blob)), [1]);
        tokio::time::sleep(PATIENCE).await;
        let found = cluster.registry(1).is_unreadable(&sha256(&blob)).await;
        assert_eq!(found.unwrap(), is_unreadable);
    }
}

#[tokio::test(start_paused = true)]
async fn an_upload_outlasts_a_short_stall_which_repair_status_shows() {
    let (mut cluster, store) = (Cluster::memory(0, 1, 1), MemoryBlobs::new());
    cluster.log = MemoryLog::with_nodes(&[NodeId(1)], 1, 1).unwrap();
    cluster.start(NodeId(1), Arc::new(store.clone()));
    let (registry, repository, blob) = (cluster.registry(1), repository(), pattern(600_000, 1));
    store.set_hung(true);
    let stall = async {
        tokio::time::sleep(std::time::Duration::from_secs(15)).await;
        assert!(registry.repair_status().await.unwrap().is_stalled);
        store.set_hung(false);
    };
    let (pushed, ()) = tokio::join!(push(registry, &repository, &blob), stall);
    pushed.unwrap();
    assert!(!registry.repair_status().await.unwrap().is_stalled);
}
