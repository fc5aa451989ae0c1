//! Nodes that leave for good.

use std::assert_matches;

use metadata::command::{Command, CommitBlob, RemoveNode, SetNodeState, SetPlacementRules};
use metadata::ids::{LogIndex, NodeId, TicketId};
use metadata::log::MetadataLog as _;
use metadata::pattern::RepositoryPattern;
use metadata::placement::{Acknowledgement, PlacementTerms};
use metadata::response::Response;
use oci::{Algorithm, Digest};

use super::{TestCluster, eventually, open_ticket, put, repository, soon};
use crate::{Member, MembershipError, RaftNode, RemoveOptions, StartError, facts};

fn members(node: &RaftNode) -> Vec<u64> {
    let members = node.status().members;
    members.iter().map(|member| member.node.0).collect()
}

/// A node that does not lead.
fn other(nodes: u64, leader: u64) -> NodeId {
    NodeId((1..=nodes).rev().find(|node| *node != leader).unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drained_node_goes_and_its_number_is_spent() {
    let cluster = TestCluster::formed(4).await;
    let first = cluster.leader().await;
    let leader = cluster.node(first);
    let leaving = other(4, first);
    let drained = leader.drain(leaving, Some(true), soon()).await.unwrap();
    assert!(drained.state.is_draining);
    assert_eq!((drained.held.blobs, drained.needed.blobs), (0, 0));
    let back = leader.drain(leaving, Some(false), soon()).await.unwrap();
    assert!(back.state.is_up());
    leader.drain(leaving, Some(true), soon()).await.unwrap();
    let looked = leader.drain(leaving, None, soon()).await.unwrap();
    assert!(looked.state.is_draining);
    let options = RemoveOptions::default();
    let elsewhere = cluster.node(leaving.0);
    let error = elsewhere
        .remove(leaving, options, soon())
        .await
        .unwrap_err();
    assert_matches!(error, MembershipError::NotLeader { .. }, "{error}");
    let lost = leader.remove(leaving, options, soon()).await.unwrap();
    assert_eq!(lost, []);
    assert!(!members(leader).contains(&leaving.0));
    put(leader, "goes-on").await.unwrap();
    // Whoever did not get the answer asks again.
    leader.remove(leaving, options, soon()).await.unwrap();
    let again = Member {
        node: leaving,
        grpc_address: cluster.seat(leaving.0).options().grpc_address,
    };
    let refused = leader.add_voter(&again, soon()).await.unwrap_err();
    assert_matches!(refused, MembershipError::Removed { node } if node == leaving, "{refused}");
    let gone = leader.drain(leaving, Some(true), soon()).await.unwrap_err();
    assert_matches!(gone, MembershipError::Removed { .. }, "{gone}");
    let unknown = leader.drain(NodeId(9), Some(true), soon()).await;
    let unknown = unknown.unwrap_err();
    assert_matches!(unknown, MembershipError::Unknown { .. }, "{unknown}");
}

/// With the number the cluster forgot the disk, so nobody misses what was on it. The new one must not vote in its place.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_empty_disk_under_a_removed_number_does_not_take_part() {
    let mut cluster = TestCluster::formed(4).await;
    let first = cluster.leader().await;
    let node = other(4, first);
    let leader = cluster.node(first);
    leader.drain(node, Some(true), soon()).await.unwrap();
    let options = RemoveOptions::default();
    leader.remove(node, options, soon()).await.unwrap();
    cluster.stop(node.0).await;
    cluster.lose_disk(node.0);
    for left in cluster.running() {
        let is_known = || facts::is_removed(&*left.state, node).unwrap();
        eventually("everybody knows of the removal", is_known).await;
    }
    let refused = cluster.start(node.0).await.unwrap_err();
    assert_matches!(refused, StartError::Removed { node: refused } if refused == node, "{refused}");
    let empty = cluster.node(node.0);
    assert!(!empty.has_joined() && empty.log.is_empty().unwrap());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removal_that_costs_the_quorum_is_refused_and_changes_nothing() {
    let mut cluster = TestCluster::seats(3).await;
    cluster.adjust = |options| (options.copies, options.write_copies) = (3, 2);
    cluster.form().await;
    let first = cluster.leader().await;
    let leader = cluster.node(first).clone();
    let leaving = other(3, first);
    let remove = |node, allow_few| {
        let leader = leader.clone();
        let options = RemoveOptions {
            force: true,
            allow_few,
        };
        async move { leader.remove(node, options, soon()).await.unwrap_err() }
    };
    let error = remove(leaving, true).await;
    assert_matches!(error, MembershipError::NotDraining { .. }, "{error}");
    let error = remove(NodeId(9), true).await;
    assert_matches!(error, MembershipError::Unknown { .. }, "{error}");
    let drain = |draining| leader.drain(NodeId(first), Some(draining), soon());
    drain(true).await.unwrap();
    let error = remove(NodeId(first), true).await;
    assert_matches!(error, MembershipError::Leads { .. }, "{error}");
    drain(false).await.unwrap();
    {
        let _another_operator = leader.changing_membership.lock().await;
        let error = remove(leaving, true).await;
        assert_matches!(error, MembershipError::Busy, "{error}");
    }
    leader.drain(leaving, Some(true), soon()).await.unwrap();
    let error = remove(leaving, false).await;
    assert_matches!(error, MembershipError::TooFewVoters { left: 2 }, "{error}");
    // Pushes need two copies, so a second node may not drain.
    let third = NodeId(6 - first - leaving.0);
    let error = leader.drain(third, Some(true), soon()).await.unwrap_err();
    assert_matches!(
        error,
        MembershipError::TooFewNodes { up: 1, needed: 2 },
        "{error}"
    );
    cluster.stop(third.0).await;
    let is_refused = async || {
        let options = RemoveOptions {
            force: false,
            allow_few: true,
        };
        let outcome = leader.check_removable(leaving, options);
        matches!(
            outcome,
            Err(MembershipError::NoMajority { answering: 1, .. })
        )
    };
    let deadline = soon();
    while !is_refused().await {
        assert!(runtime::now() < deadline);
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    }
    let error = remove(leaving, true).await;
    assert_matches!(
        error,
        MembershipError::NoMajority { needed: 2, .. },
        "{error}"
    );
    assert_eq!(members(&leader).len(), 3);
}

/// Only the log says that one of four goes. Whoever leads has to take its vote.
async fn decide_removal(cluster: &TestCluster, leader: &RaftNode, node: NodeId) {
    for command in [
        Command::SetNodeState(SetNodeState::draining(node, true)),
        Command::RemoveNode(RemoveNode { node }),
    ] {
        leader.propose(command, "", soon()).await.unwrap();
    }
    for left in cluster.running().filter(|left| left.options.node != node) {
        eventually("three members are left", || members(left).len() == 3).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_takes_the_vote_of_a_node_that_somebody_removed() {
    let cluster = TestCluster::formed(4).await;
    let first = cluster.leader().await;
    let node = other(4, first);
    let leader = cluster.node(first);
    decide_removal(&cluster, leader, node).await;
    put(leader, "goes-on").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_node_that_leads_lets_another_one_take_its_vote() {
    let cluster = TestCluster::formed(4).await;
    let first = cluster.leader().await;
    let (leader, node) = (cluster.node(first), NodeId(first));
    decide_removal(&cluster, leader, node).await;
    let other = cluster.node(first % 4 + 1);
    put(other, "goes-on").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_is_down_is_removed_as_it_is() {
    let mut cluster = TestCluster::formed(4).await;
    let first = cluster.leader().await;
    let node = other(4, first);
    cluster.stop(node.0).await;
    let leader = cluster.node(first);
    let down = Command::SetNodeState(SetNodeState::down(node, true));
    leader.propose(down, "", soon()).await.unwrap();
    let drained = leader.drain(node, Some(true), soon()).await.unwrap();
    assert!(drained.state.is_down, "draining copies would count again");
    let options = RemoveOptions::default();
    assert_eq!(leader.remove(node, options, soon()).await.unwrap(), []);
    assert!(!members(leader).contains(&node.0));
    put(leader, "goes-on").await.unwrap();
}

/// Its copies will never be there again, so a rule that wants every copy has to do without them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_is_down_goes_where_a_rule_wants_every_copy() {
    let mut cluster = TestCluster::seats(3).await;
    cluster.adjust = |options| (options.copies, options.write_copies) = (3, 2);
    cluster.form().await;
    let first = cluster.leader().await;
    let leader = cluster.node(first).clone();
    eventually("all registered", || {
        let nodes = metadata::log::read(&*leader, metadata::query::nodes);
        nodes.unwrap().len() == 3
    })
    .await;
    let every = PlacementTerms {
        acknowledgement: Acknowledgement::All,
        ..PlacementTerms::default()
    };
    let rules = SetPlacementRules {
        expected_revision: LogIndex(0),
        rules: vec![(RepositoryPattern::parse("*").unwrap(), every)],
    };
    let propose = |command| leader.propose(command, "", soon());
    propose(Command::SetPlacementRules(rules)).await.unwrap();
    let opened = propose(open_ticket(first)).await.unwrap();
    let push = CommitBlob {
        ticket: TicketId::new(opened.index, 0),
        repository: repository(),
        digest: Digest::of(Algorithm::Sha256, b"layer"),
        size_bytes: 5,
        holders: [1, 2, 3].map(NodeId).to_vec(),
        stragglers: 0,
    };
    let pushed = propose(Command::CommitBlob(push)).await.unwrap().response;
    assert_matches!(pushed, Response::BlobCommitted { .. });
    let node = other(3, first);
    cluster.stop(node.0).await;
    let down = Command::SetNodeState(SetNodeState::down(node, true));
    propose(down).await.unwrap();
    let options = RemoveOptions {
        force: false,
        allow_few: true,
    };
    assert_eq!(leader.remove(node, options, soon()).await.unwrap(), []);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_an_operator_shrinks_a_region_below_the_write_copies() {
    let mut cluster = TestCluster::seats(4).await;
    cluster.adjust = |options| {
        (options.copies, options.write_copies) = (3, 3);
        options.profile.region = if options.node.0 < 4 { "eu" } else { "us" }.to_owned();
    };
    cluster.form().await;
    let first = cluster.leader().await;
    let leader = cluster.node(first).clone();
    let propose = |command| leader.propose(command, "", soon());
    let in_eu = PlacementTerms {
        regions: vec!["eu".to_owned()],
        ..PlacementTerms::default()
    };
    let rules = SetPlacementRules {
        expected_revision: LogIndex(0),
        rules: vec![(RepositoryPattern::parse("*").unwrap(), in_eu)],
    };
    propose(Command::SetPlacementRules(rules)).await.unwrap();
    let opened = propose(open_ticket(first)).await.unwrap();
    let push = CommitBlob {
        ticket: TicketId::new(opened.index, 0),
        repository: repository(),
        digest: Digest::of(Algorithm::Sha256, b"layer"),
        size_bytes: 5,
        holders: [1, 2, 3].map(NodeId).to_vec(),
        stragglers: 0,
    };
    propose(Command::CommitBlob(push)).await.unwrap();

    let node = other(3, first);
    let drained = leader.drain(node, Some(true), soon()).await.unwrap();
    assert_eq!((drained.held.blobs, drained.needed.blobs), (1, 0));
    leader.drain(node, Some(false), soon()).await.unwrap();

    cluster.stop(node.0).await;
    let down = Command::SetNodeState(SetNodeState::down(node, true));
    propose(down).await.unwrap();
    let refused = leader.drain_as("autopilot", node, Some(true), soon()).await;
    assert_matches!(
        refused,
        Err(MembershipError::TooFewNodes { up: 2, needed: 3 })
    );
    let options = RemoveOptions::default();
    assert_eq!(leader.remove(node, options, soon()).await.unwrap(), []);
}
