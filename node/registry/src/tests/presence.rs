//! The copies of an image, as one node sees them.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use metadata::ids::NodeId;
use storage::blob::MemoryBlobs;

use super::fixture::*;
use super::read_levels::wishing;
use crate::ReadLevel;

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

#[tokio::test]
async fn a_node_that_misses_the_holders_before_the_quorum_still_describes_a_blob() {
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
    log.is_cut_off.store(true, Ordering::Relaxed);
    let (caller, repository) = (wishing(ReadLevel::Local), repository());
    let notice = async {
        while log.barriers.load(Ordering::Relaxed) == 0 {
            tokio::task::yield_now().await;
        }
        log.lacks_quorum.store(true, Ordering::Relaxed);
    };
    let info = cluster
        .registry(outsider)
        .blob_info(&caller, &repository, &digest);
    assert_eq!(tokio::join!(info, notice).0.unwrap().value.size_bytes, 1000);
}
