//! Voters that start from old copies of their data directories.

use std::path::Path;

use metadata::ids::NodeId;

use super::{TestCluster, eventually, has_tag, put};
use crate::old_copy::Ballot;

fn copy(from: &Path, to: &Path) {
    let status = std::process::Command::new("cp")
        .args(["-a", &format!("{}/.", from.display())])
        .arg(to)
        .status();
    assert!(status.unwrap().success());
}

async fn start_as_copy(cluster: &mut TestCluster, node: u64) {
    cluster.adjust = |options| options.is_old_copy = true;
    cluster.start(node).await.unwrap();
    cluster.adjust = |_| {};
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_copies_wait_for_the_last_voter_and_then_elect_the_newest_log() {
    let mut cluster = TestCluster::formed(3).await;
    let backups = [2, 3].map(|node| (node, tempfile::tempdir().unwrap()));
    for (node, backup) in &backups {
        cluster.stop(*node).await;
        copy(cluster.seat(*node).directory.path(), backup.path());
        cluster.start(*node).await.unwrap();
        cluster.settled().await;
    }
    put(cluster.node(1), "after-the-backup").await.unwrap();
    for node in [1, 2, 3] {
        cluster.stop(node).await;
    }
    for (node, backup) in &backups {
        cluster.lose_disk(*node);
        copy(backup.path(), cluster.seat(*node).directory.path());
        start_as_copy(&mut cluster, *node).await;
    }
    eventually("both copies wait for node 1", || {
        [2, 3].map(|node| cluster.node(node).voters_awaited_by_copy()) == [[NodeId(1)]; 2]
    })
    .await;
    let (second, third) = (cluster.node(2), cluster.node(3));
    assert!(!third.ballot.lock().allows(second.log.last_id().unwrap()));

    cluster.start(1).await.unwrap();
    for node in [1, 2, 3] {
        eventually("the node has the write and votes again", || {
            let node = cluster.node(node);
            has_tag(node, "after-the-backup") && *node.ballot.lock() == Ballot::Any
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copies_of_all_voters_elect_a_leader_and_so_does_a_copy_of_the_only_voter() {
    for size in [1, 3] {
        let mut cluster = TestCluster::formed(size).await;
        for node in 1..=size {
            cluster.stop(node).await;
        }
        for node in 1..=size {
            start_as_copy(&mut cluster, node).await;
        }
        put(cluster.node(1), "moved").await.unwrap();
    }
}
