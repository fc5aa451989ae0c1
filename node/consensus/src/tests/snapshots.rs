//! Nodes that come too late for the log.

use bytes::Bytes;
use metadata::log::MetadataLog;
use metadata::response::Response;

use super::{TestCluster, eventually, has_tag, put, put_manifest, soon};
use crate::Member;

fn purge_early(options: &mut crate::RaftOptions) {
    options.snapshot_after_entries = 20;
    options.keep_entries = 5;
    // What a transfer leaves that breaks because this machine halts must be gone before a test is out of patience.
    options.snapshot_resume = super::PATIENCE / 4;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_late_third_node_gets_the_state_and_then_the_log() {
    let mut cluster = TestCluster::seats(3).await;
    cluster.adjust = purge_early;
    cluster.start_without_third().await;
    for number in 0..100 {
        put(cluster.node(number % 2 + 1), &format!("t{number}"))
            .await
            .unwrap();
    }
    // Several chunks, so that the pipe fills.
    let big = put_manifest("big", Bytes::from(vec![7; 4 << 20]));
    assert_eq!(
        cluster
            .node(1)
            .propose(big, "", soon())
            .await
            .unwrap()
            .response,
        Response::ManifestPut
    );
    eventually("purged", || {
        cluster.node(cluster_leader(&cluster)).purged() > 50
    })
    .await;

    cluster.start(3).await.unwrap();
    cluster.settled().await;
    let late = cluster.node(3);
    late.barrier(soon()).await.unwrap();
    assert!((0..100).all(|number| has_tag(late, &format!("t{number}"))) && has_tag(late, "big"));
    put(late, "from-the-late-one").await.unwrap();
    let received = cluster.seat(3).directory.path().join("received");
    eventually("received snapshots are removed", || {
        std::fs::read_dir(&received).unwrap().count() == 0
    })
    .await;

    // And it survives a restart on what it received.
    cluster.stop(3).await;
    cluster.start(3).await.unwrap();
    cluster.node(3).barrier(soon()).await.unwrap();
    assert!(has_tag(cluster.node(3), "t7") && has_tag(cluster.node(3), "from-the-late-one"));
}

/// Entries that a node still has.
fn log_length(node: &crate::RaftNode) -> u64 {
    node.applied().0 - node.log.purged().unwrap().0
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_few_large_entries_are_purged_like_many_small_ones() {
    let mut cluster = TestCluster::seats(3).await;
    cluster.adjust = |options| options.log_max_bytes = 1 << 20;
    cluster.start_all().await;
    cluster.settled().await;
    for number in 0_u8..40 {
        let body = Bytes::from(vec![number; 64 << 10]);
        let large = put_manifest("same", body);
        cluster.node(1).propose(large, "", soon()).await.unwrap();
    }
    for node in cluster.running() {
        // 2.5 MiB, of which the last half or whole one stays.
        eventually("a short log", || log_length(node) <= 24).await;
        assert!(log_length(node) >= 7, "nothing is kept");
    }
    put(cluster.node(2), "goes-on").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn entries_from_before_a_restart_count_for_the_limit() {
    let mut cluster = TestCluster::seats(1).await;
    cluster.start_all().await;
    cluster.settled().await;
    for number in 0_u8..40 {
        let large = put_manifest("same", Bytes::from(vec![number; 64 << 10]));
        cluster.node(1).propose(large, "", soon()).await.unwrap();
    }
    cluster.stop(1).await;
    cluster.adjust = |options| options.log_max_bytes = 1 << 20;
    cluster.start(1).await.unwrap();
    cluster.settled().await;
    eventually("a short log", || log_length(cluster.node(1)) <= 24).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_log_stays_short_while_a_member_is_away_and_a_crash_leaves_nothing() {
    let mut cluster = TestCluster::seats(3).await;
    cluster.adjust = purge_early;
    cluster.start_all().await;
    cluster.settled().await;
    let away = cluster.follower().await;
    cluster.stop(away).await;
    let others: Vec<u64> = (1..=3).filter(|node| *node != away).collect();
    for number in 0..200 {
        let name = format!("t{}", number % 10);
        put(cluster.node(others[number % 2]), &name).await.unwrap();
    }
    for node in cluster.running() {
        // What comes until the next snapshot, and what is kept behind it.
        eventually("a short log", || log_length(node) <= 20 + 5 + 10).await;
    }
    let received = cluster.seat(away).directory.path().join("received");
    let left = received.join("0123456789abcdef.received");
    std::fs::write(&left, b"what came until the crash").unwrap();
    cluster.start(away).await.unwrap();
    cluster.settled().await;
    assert!(!left.exists());
    cluster.node(away).barrier(soon()).await.unwrap();
    assert!(has_tag(cluster.node(away), "t9"));
    eventually("nobody needs the log any more", || {
        let mut running = cluster.running();
        running.all(|node| !node.outgoing.needs_log(node.applied()))
    })
    .await;
    for number in 0..100 {
        put(cluster.node(others[0]), &format!("t{}", number % 10))
            .await
            .unwrap();
    }
    for node in cluster.running() {
        eventually("a short log again", || log_length(node) <= 20 + 5 + 10).await;
    }
}

fn cluster_leader(cluster: &TestCluster) -> u64 {
    cluster
        .running()
        .find(|node| node.is_leader())
        .map_or(1, |node| node.node_id().0)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_node_grows_to_three_without_losing_anything() {
    let mut cluster = TestCluster::seats(3).await;
    cluster.adjust = |options| {
        purge_early(options);
        if options.node.0 == 1 {
            // As it was before anybody thought of a cluster.
            options.members.clear();
        }
    };
    cluster.start(1).await.unwrap();
    cluster.settled().await;
    for number in 0..60 {
        put(cluster.node(1), &format!("t{number}")).await.unwrap();
    }
    for node in 2..=3 {
        cluster.start(node).await.unwrap();
        cluster.hold_leader(1);
        let grpc_address = cluster.seat(node).options().grpc_address;
        let member = Member {
            node: metadata::ids::NodeId(node),
            grpc_address,
        };
        cluster.node(1).add_voter(&member, soon()).await.unwrap();
        cluster.node(1).add_voter(&member, soon()).await.unwrap();
    }
    cluster.settled().await;
    for node in cluster.running() {
        node.barrier(soon()).await.unwrap();
        assert!((0..60).all(|number| has_tag(node, &format!("t{number}"))));
        eventually("all vote", || {
            let members = node.status().members;
            members.iter().filter(|member| member.is_voter).count() == 3
        })
        .await;
    }
    cluster.stop(1).await;
    put(cluster.node(3), "without-the-first").await.unwrap();
}
