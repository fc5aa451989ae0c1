//! Two of three nodes are reverted, and go on without what the third has applied.

use std::path::Path;
use std::time::Duration;

use metadata::log::MetadataLog as _;

use super::{PATIENCE, TestCluster, has_tag, open_stores, put, soon};

fn copy(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap().map(Result::unwrap) {
        let target = to.join(entry.file_name());
        if entry.path().is_dir() {
            copy(&entry.path(), &target);
        } else {
            std::fs::copy(entry.path(), target).unwrap();
        }
    }
}

/// Nodes 1 and 2 run again without the tags `lost`, which the stopped node 3 has. Both histories start with an election after
/// the same term, so they may even share their log IDs.
async fn reverted(lost: &[&str]) -> TestCluster {
    let (mut cluster, saved) = (TestCluster::formed(3).await, tempfile::tempdir().unwrap());
    for node in [3, 2, 1] {
        cluster.stop(node).await;
        drop(open_stores(cluster.seat(node).directory.path()));
        copy(
            cluster.seat(node).directory.path(),
            &saved.path().join(node.to_string()),
        );
    }
    start_two(&mut cluster).await;
    cluster.start(3).await.unwrap();
    for name in lost {
        put(cluster.node(3), name).await.unwrap();
    }
    for node in [3, 2, 1] {
        cluster.stop(node).await;
    }
    for node in [1, 2] {
        cluster.lose_disk(node);
        copy(
            &saved.path().join(node.to_string()),
            cluster.seat(node).directory.path(),
        );
    }
    start_two(&mut cluster).await;
    cluster
}

async fn start_two(cluster: &mut TestCluster) {
    cluster.start(1).await.unwrap();
    cluster.start(2).await.unwrap();
    cluster.hold_leader(1);
    cluster.leader().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_is_ahead_of_a_reverted_leader_serves_no_read() {
    let mut cluster = reverted(&["lost"; 30]).await;
    cluster.start(3).await.unwrap();
    let third = cluster.node(3);
    let read = third.barrier(runtime::now() + Duration::from_secs(2)).await;
    // It may also have won an election, with its longer log.
    assert!(read.is_err() || cluster.leader().await == 3, "{read:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_has_applied_what_the_others_lost_stops_and_keeps_it() {
    third_node_stops(false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_does_not_replace_what_the_others_lost() {
    third_node_stops(true).await;
}

async fn third_node_stops(is_log_purged: bool) {
    let mut cluster = reverted(&["lost"]).await;
    for name in ["a", "b", "c", "d", "e"] {
        put(cluster.node(1), name).await.unwrap();
    }
    // So that the third node is no better a candidate.
    for leader in [2, 1, 2, 1] {
        cluster.lead(leader).await;
    }
    if is_log_purged {
        let leader = cluster.node(1);
        put(leader, "f").await.unwrap();
        leader.compact(leader.applied().0, soon()).await.unwrap();
    }
    cluster.start(3).await.unwrap();
    let third = cluster.node(3);
    tokio::time::timeout(PATIENCE, third.diverged())
        .await
        .unwrap();
    assert!(has_tag(third, "lost") && !third.may_answer_alone());
    assert!(
        third
            .barrier(runtime::now() + Duration::from_millis(500))
            .await
            .is_err()
    );
    cluster.node(1).barrier(soon()).await.unwrap();
    assert!(!cluster.node(1).history.has_diverged() && !cluster.node(2).history.has_diverged());
}
