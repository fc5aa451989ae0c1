//! The copies of an image, as one node sees them.

use std::assert_matches;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use metadata::ids::NodeId;
use storage::blob::MemoryBlobs;

use super::fixture::*;
use super::read_levels::wishing;
use crate::error::RegistryError;
use crate::{Caller, ReadLevel};

#[tokio::test]
async fn a_node_without_a_quorum_counts_only_the_copies_that_it_reaches() {
    let mut cluster = Cluster::memory(3, 3, 3);
    let image = sha256(&push_image(cluster.registry(1), &repository(), "v1", 1).await);
    let log = LaggingLog::new(cluster.log.on_node(NodeId(1)));
    cluster.nodes[0] = cluster.assemble(NodeId(1), log.clone(), cluster.nodes[0].blobs.clone());
    let registry = cluster.registry(1);
    for (cut, fewest) in [(3, 2), (2, 1)] {
        cluster.network.cut(NodeId(1), NodeId(cut));
        log.lacks_quorum.store(fewest == 1, Ordering::Relaxed);
        let copies = registry
            .copies_of_image(&repository(), &image)
            .await
            .unwrap();
        assert_eq!(
            (copies.fewest, copies.holders[&NodeId(cut)]),
            (fewest, (2, false))
        );
        assert_eq!(
            registry.check_pushable(&repository()).await.is_ok(),
            fewest > 1
        );
    }
}

/// Asks for a blob through a node that reaches none of its holders, while `meanwhile` changes what it knows of its quorum.
async fn size_through_outsider(meanwhile: impl AsyncFnOnce(&LaggingLog)) -> crate::Result<u64> {
    let mut cluster = Cluster::memory(3, 2, 2);
    let blob = pattern(1000, 1);
    let digest = sha256(&blob);
    push(cluster.registry(1), &repository(), &blob)
        .await
        .unwrap();
    let holders = cluster.holders(&digest);
    let outsider = (1..=3).find(|node| !holders.contains(node)).unwrap();
    let log = LaggingLog::new(cluster.log.on_node(NodeId(outsider)));
    let node = cluster.assemble(NodeId(outsider), log.clone(), Arc::new(MemoryBlobs::new()));
    cluster.nodes[usize::try_from(outsider).unwrap() - 1] = node;
    for holder in holders {
        cluster.network.cut(NodeId(outsider), NodeId(holder));
    }
    let caller = Caller {
        deadline: runtime::now() + Duration::from_millis(500),
        ..wishing(ReadLevel::Local)
    };
    let repository = repository();
    let info = cluster
        .registry(outsider)
        .blob_info(&caller, &repository, &digest);
    let ((), info) = tokio::join!(biased; meanwhile(&log), info);
    Ok(info?.value.size_bytes)
}

#[tokio::test]
async fn a_node_that_misses_the_holders_before_the_quorum_still_describes_a_blob() {
    let size = size_through_outsider(async |log| {
        log.is_cut_off.store(true, Ordering::Relaxed);
        while log.barriers.load(Ordering::Relaxed) == 0 {
            tokio::task::yield_now().await;
        }
        log.lacks_quorum.store(true, Ordering::Relaxed);
    });
    assert_eq!(size.await.unwrap(), 1000);
}

#[tokio::test]
async fn a_node_that_notices_its_isolation_only_after_the_deadline_still_describes_a_blob() {
    let size = size_through_outsider(async |log| log.is_cut_off.store(true, Ordering::Relaxed));
    assert_eq!(size.await.unwrap(), 1000);
}

#[tokio::test]
async fn a_node_that_hears_a_quorum_and_no_holder_asks_for_the_blob_again() {
    let size = size_through_outsider(async |_| {}).await;
    assert_matches!(size, Err(RegistryError::BlobUnknown(_)));
}
