//! Barriers on nodes that do not lead: one round trip, and never an old answer.

use std::time::Duration;

use futures::FutureExt as _;
use metadata::ids::{LogIndex, NodeId};
use metadata::log::MetadataLog;

use super::{PATIENCE, TestCluster, eventually, has_tag, put, soon};
use crate::RaftNode;
use crate::barrier::Rounds;
use crate::standing::Standing;

/// What `node` finds out in one round trip, if anything.
async fn ask_at_once(node: &RaftNode) -> Option<LogIndex> {
    let rounds = Rounds::new(node.cluster.clone(), node.log.clone(), PATIENCE);
    let leader = node.cluster.leader()?;
    rounds.ask_at_once(&leader).await.ok().flatten()
}

/// Repeats the question while leaders change.
async fn index_in_one_round_trip(node: &RaftNode) -> LogIndex {
    let deadline = soon();
    loop {
        if let Some(index) = ask_at_once(node).await {
            return index;
        }
        assert!(
            runtime::now() < deadline,
            "the answers never proved an index"
        );
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn voters_and_learners_read_after_one_round_trip() {
    let cluster = TestCluster::formed(4).await;
    let leader = cluster.leader().await;
    let learner = cluster.follower().await;
    for has_votes in [4, 3] {
        if has_votes == 3 {
            let demoted = cluster.node(leader).demote(NodeId(learner), false, soon());
            demoted.await.unwrap();
        }
        let index = put(cluster.node(leader), &format!("of-{has_votes}"))
            .await
            .unwrap();
        for node in (1..=4).filter(|node| *node != leader) {
            let seen = index_in_one_round_trip(cluster.node(node)).await;
            assert!(
                seen >= index,
                "node {node} of {has_votes}: {seen} instead of {index}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_learner_that_hears_only_a_deposed_leader_reads_nothing_old() {
    let cluster = TestCluster::formed(4).await;
    let old = cluster.leader().await;
    let learner = cluster.follower().await;
    let demoted = cluster.node(old).demote(NodeId(learner), false, soon());
    demoted.await.unwrap();
    put(cluster.node(old), "before").await.unwrap();
    let others: Vec<u64> = (1..=4)
        .filter(|node| ![old, learner].contains(node))
        .collect();
    let set_cut = |is_cut| {
        for other in &others {
            cluster.set_way_cut(old, *other, is_cut);
            cluster.set_way_cut(*other, old, is_cut);
            cluster.set_way_cut(*other, learner, is_cut);
        }
    };
    eventually("the learner follows", || {
        has_tag(cluster.node(learner), "before")
    })
    .await;
    set_cut(true);
    let new = cluster.node(others[0]);
    eventually("another leader", || {
        new.leader()
            .is_some_and(|leader| others.contains(&leader.0))
    })
    .await;
    let index = put(new, "after").await.unwrap();

    let reader = cluster.node(learner);
    assert_eq!(
        reader.leader(),
        Some(NodeId(old)),
        "it still follows the old one"
    );
    let deposed = cluster.node(old);
    let standing = Standing::of(&deposed.cluster, &deposed.log).await.unwrap();
    println!("the deposed leader answers {standing:?}");
    if let Some(seen) = ask_at_once(reader).await {
        assert!(seen >= index, "{seen} is from before {index}");
    }
    let refused = reader
        .barrier(runtime::now() + Duration::from_secs(1))
        .await;
    assert!(
        refused.is_err(),
        "{refused:?}, and it cannot have the entry"
    );
    set_cut(false);
    reader.barrier(soon()).await.unwrap();
    assert!(has_tag(reader, "after"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_only_voter_reads_alone_until_another_is_promoted() {
    let cluster = TestCluster::formed(2).await;
    let (leader, other) = (cluster.leader().await, cluster.follower().await);
    let node = cluster.node(leader);
    node.demote(NodeId(other), true, soon()).await.unwrap();
    for tag in ["first", "second"] {
        let index = put(cluster.node(other), tag).await.unwrap();
        assert!(node.barrier(soon()).await.unwrap() >= index);
    }
    eventually("a read index without a round", || {
        node.reads.read_index().now_or_never().is_some()
    })
    .await;

    node.promote(NodeId(other), soon()).await.unwrap();
    node.barrier(soon()).await.unwrap();
    cluster.set_way_cut(leader, other, true);
    cluster.set_way_cut(other, leader, true);
    assert!(
        node.barrier(runtime::now() + Duration::from_secs(1))
            .await
            .is_err()
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_serves_its_own_state_only_once_that_has_its_record() {
    let mut cluster = TestCluster::seats(3).await;
    cluster.start_without_third().await;
    put(cluster.node(1), "before").await.unwrap();
    cluster.open(3).await.unwrap();
    let third = cluster.node(3);
    assert!(!third.may_answer_alone());
    let mut registered = Box::pin(cluster.node(1).member_registered());
    assert!(registered.as_mut().now_or_never().is_none());
    third.join().await.unwrap();
    eventually("it is registered", || third.may_answer_alone()).await;
    assert!(has_tag(third, "before"));
    tokio::time::timeout(PATIENCE, registered).await.unwrap();
    assert!(cluster.node(1).member_registered().now_or_never().is_none());
}
