//! Members whose address changes.

use std::assert_matches;

use metadata::ids::NodeId;

use super::forming::{alone, grown};
use super::{TestCluster, eventually, has_tag, put, soon};
use crate::{Member, MembershipError, RaftNode};

/// Where `node` reaches another one.
fn address_of(node: &RaftNode, other: u64) -> String {
    let members = node.status().members;
    let known = members
        .into_iter()
        .find(|known| known.node == NodeId(other));
    known.unwrap().grpc_address
}

fn member(cluster: &TestCluster, node: u64, at: u64) -> Member {
    Member {
        node: NodeId(node),
        grpc_address: cluster.seat(at).options().grpc_address,
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_moves_is_found_though_nothing_can_be_decided_without_it() {
    let mut cluster = grown().await;
    cluster.lead(3).await;
    cluster.stop(3).await;
    cluster.move_away(3).await;
    cluster.stop(2).await;
    cluster.start(3).await.unwrap();
    put(cluster.node(1), "two-of-three").await.unwrap();
    // Node 2 was away, and learns it from the state.
    cluster.start(2).await.unwrap();
    cluster.settled().await;
    let moved = cluster.seat(3).options().grpc_address;
    for node in [1, 2, 3] {
        eventually("the new address", || {
            address_of(cluster.node(node), 3) == moved
        })
        .await;
    }
    cluster.stop(1).await;
    put(cluster.node(2), "the-other-two").await.unwrap();
    assert!(has_tag(cluster.node(2), "two-of-three"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_members_that_moved_are_brought_together_by_the_third() {
    let mut cluster = grown().await;
    cluster.stop(3).await;
    cluster.move_away(3).await;
    cluster.stop(1).await;
    cluster.move_away(1).await;
    cluster.start(1).await.unwrap();
    cluster.settled().await;
    cluster.lead(1).await;
    // Node 3 looks for the leader where it was, and the leader for node 3.
    cluster.start(3).await.unwrap();
    cluster.settled().await;
    put(cluster.node(3), "together").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_moved_before_it_had_company_is_found_by_new_ones() {
    let mut cluster = alone(2).await;
    cluster.stop(1).await;
    cluster.move_away(1).await;
    cluster.start(1).await.unwrap();
    cluster.settled().await;
    cluster.start(2).await.unwrap();
    let second = member(&cluster, 2, 2);
    cluster.node(1).add_voter(&second, soon()).await.unwrap();
    cluster.settled().await;
    put(cluster.node(2), "company").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operator_says_where_a_member_is_and_is_refused_when_it_is_not_there() {
    let mut cluster = grown().await;
    cluster.lead(1).await;
    cluster.stop(3).await;
    cluster.move_away(3).await;
    // It answers, but does not say where it is before it joins.
    cluster.open(3).await.unwrap();
    cluster.hold_leader(1);
    let leader = cluster.node(1);
    let before = address_of(leader, 3);
    let wrong = leader.add_voter(&member(&cluster, 3, 2), soon()).await;
    let error = wrong.unwrap_err();
    assert_matches!(error, MembershipError::Invalid(_), "{error}");
    assert_eq!(address_of(leader, 3), before);
    let right = member(&cluster, 3, 3);
    leader.add_voter(&right, soon()).await.unwrap();
    assert_eq!(address_of(leader, 3), right.grpc_address);
    cluster.node(3).join().await.unwrap();
    cluster.settled().await;
    put(cluster.node(3), "found").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reported_address_replaces_only_one_that_does_not_respond() {
    let cluster = grown().await;
    let (node, third) = (cluster.node(1), cluster.seat(3));
    let registered = address_of(node, 3);
    let reported = Member {
        node: NodeId(3),
        grpc_address: third.listening.borrow().unwrap().to_string(),
    };
    node.look_for(reported.clone()).await;
    assert_eq!(address_of(node, 3), registered);
    third.set_front_cut(true);
    node.look_for(reported.clone()).await;
    assert_eq!(address_of(node, 3), reported.grpc_address);
}
