//! The copies of an image, as one node sees them.

use std::sync::atomic::Ordering;

use metadata::ids::NodeId;

use super::fixture::*;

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
