//! One node of three goes on alone.

use std::assert_matches;
use std::collections::BTreeSet;

use metadata::ids::NodeId;
use metadata::log::MetadataLog as _;
use metadata::query;
use storage::log::LogStore as _;
use storage::state::StateStore as _;

use super::{TestCluster, has_tag, open_stores, put, put_manifest, soon};
use crate::{StartError, facts, take_over};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_left_of_a_cluster_goes_on_alone() {
    let mut cluster = TestCluster::formed(3).await;
    let survivor = 2;
    // Through the survivor, which has it then: a majority without it would do.
    put(cluster.node(survivor), "before").await.unwrap();
    let name = facts::cluster(&*cluster.node(1).state).unwrap().unwrap();
    for node in 1..=3 {
        cluster.stop(node).await;
    }
    let lost = |nodes: &[u64]| nodes.iter().copied().map(NodeId).collect::<BTreeSet<_>>();
    {
        let (log, state) = open_stores(cluster.seat(survivor).directory.path());
        let address = (NodeId(survivor), "alone:1");
        for wrong in [lost(&[1]), lost(&[1, 3, 4])] {
            let refused = take_over(log.clone(), state.clone(), address, &wrong).await;
            let reason = refused.unwrap_err().to_string();
            assert!(reason.contains("the other voters are 1,3"), "{reason}");
        }
        let stranger = take_over(log.clone(), state.clone(), (NodeId(9), "x:1"), &lost(&[1])).await;
        assert_matches!(stranger, Err(StartError::Options(_)));
        // The second time there is nothing to do.
        for _ in 0..2 {
            take_over(log.clone(), state.clone(), address, &lost(&[1, 3]))
                .await
                .unwrap();
        }
    }
    cluster.open(survivor).await.unwrap();
    let node = cluster.node(survivor).clone();
    node.join().await.unwrap();
    let new_name = node.succeed_cluster(node.applied(), soon()).await.unwrap();
    put(&node, "after").await.unwrap();
    let now = facts::cluster(&*node.state).unwrap().unwrap();
    assert_eq!(now.cluster_id, new_name);
    assert_ne!(new_name, name.cluster_id);
    let lineage = metadata::log::read(&*node, metadata::lineage::of)
        .unwrap()
        .unwrap();
    assert_eq!(
        [&lineage.registry_id, &lineage.ancestors[0].cluster_id],
        [&name.cluster_id; 2]
    );
    assert_eq!(node.status().members.len(), 1);
    let manifests = metadata::log::read(&*node, query::stats).unwrap().manifests;
    assert_eq!(manifests, 2, "what was acknowledged is there");
    // One of the others was not lost: nobody of the new cluster listens to it, and it alone decides nothing.
    cluster.open(1).await.unwrap();
    cluster.node(1).join().await.unwrap();
    let deadline = runtime::now() + std::time::Duration::from_secs(2);
    let split = put_manifest("split", "split".into());
    let old = cluster.node(1).propose(split, "tester", deadline).await;
    assert!(old.is_err(), "{old:?}");
    put(&node, "goes-on").await.unwrap();
    assert_eq!(node.status().members.len(), 1);
}

/// The node died while it took over a state: its log ends before that.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_has_a_state_ahead_of_its_log_goes_on_behind_the_state() {
    let mut cluster = TestCluster::formed(3).await;
    for name in ["a", "b", "c"] {
        put(cluster.node(1), name).await.unwrap();
    }
    for node in 1..=3 {
        cluster.stop(node).await;
    }
    {
        let (log, state) = open_stores(cluster.seat(1).directory.path());
        let applied = state.applied().unwrap().index.0;
        log.truncate_from(applied - 1).unwrap();
        let lost = BTreeSet::from([NodeId(2), NodeId(3)]);
        let taken = take_over(log.clone(), state, (NodeId(1), "alone:1"), &lost).await;
        taken.unwrap();
        let (last, _) = log.ends().unwrap().last.unwrap();
        assert_eq!(last, applied + 1);
    }
    cluster.start(1).await.unwrap();
    let node = cluster.node(1);
    node.succeed_cluster(node.applied(), soon()).await.unwrap();
    put(node, "after").await.unwrap();
    assert!(has_tag(node, "c"));
}

/// A power cut takes what is not synced of the state, which is all of it in a young cluster. The log has everything.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_lost_its_state_goes_on_alone_with_its_log() {
    let mut cluster = TestCluster::formed(3).await;
    put(cluster.node(1), "before").await.unwrap();
    for node in 1..=3 {
        cluster.stop(node).await;
    }
    cluster.lose_stores(1, &["state"]);
    let directory = cluster.seat(1).directory.path();
    {
        let (log, state) = open_stores(directory);
        let lost = BTreeSet::from([NodeId(2), NodeId(3)]);
        let taken = take_over(log, state, (NodeId(1), "alone:1"), &lost).await;
        taken.unwrap();
    }
    cluster.start(1).await.unwrap();
    let node = cluster.node(1);
    node.succeed_cluster(node.applied(), soon()).await.unwrap();
    assert!(has_tag(node, "before"));
}
