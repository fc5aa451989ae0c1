//! Changes of who belongs, finished and not.

use std::assert_matches;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use metadata::ids::NodeId;
use openraft::async_runtime::watch::WatchReceiver;

use super::{TestCluster, eventually, put, soon};
use crate::types::{Membership, NodeAddress};
use crate::{Member, MembershipError, RaftNode};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn membership_changes_only_on_the_leader() {
    let cluster = TestCluster::formed(3).await;
    let follower = cluster.node(cluster.follower().await);
    let member = Member {
        node: NodeId(9),
        grpc_address: "127.0.0.1:1".into(),
    };
    let refused = follower.add_voter(&member, soon()).await.unwrap_err();
    assert_matches!(
        refused,
        MembershipError::NotLeader { leader: Some(_) },
        "{refused}"
    );

    // A node that does not answer is not even a learner, nor is one that is somebody else.
    let leader = cluster.node(cluster.leader().await);
    let deadline = runtime::now() + Duration::from_secs(2);
    let refused = leader.add_voter(&member, deadline).await.unwrap_err();
    assert_matches!(refused, MembershipError::Silent { .. }, "{refused}");
    let other = Member {
        grpc_address: follower.options.grpc_address.clone(),
        ..member
    };
    let refused = leader.add_voter(&other, soon()).await.unwrap_err();
    let is_named = refused.to_string().contains("node ID mismatch");
    assert!(is_named, "{refused}");
    assert_eq!(leader.status().members.len(), 3);
    put(leader, "goes-on").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_goes_where_it_is_sent_and_nowhere_else() {
    let mut cluster = TestCluster::formed(3).await;
    for wanted in [1, 2, 3, 1] {
        let leader = cluster.leader().await;
        cluster.lead(wanted).await;
        put(cluster.node(wanted), &format!("after-{leader}"))
            .await
            .unwrap();
    }
    let refused = |node: u64, to| {
        let node = cluster.node(node).clone();
        async move { node.transfer_leadership(Some(NodeId(to)), soon()).await }
    };
    let error = refused(2, 3).await.unwrap_err();
    assert_matches!(error, MembershipError::NotLeader { .. }, "{error}");
    let error = refused(1, 9).await.unwrap_err();
    assert_matches!(error, MembershipError::Invalid(_), "{error}");
    cluster.stop(3).await;
    // Before the leader misses it, the transfer begins, and ends in an election.
    eventually("the leader misses node 3", || {
        let silence = cluster.node(1).silence_of(NodeId(3));
        silence.is_some_and(|silence| silence > Duration::from_secs(2))
    })
    .await;
    let transfer = cluster.node(1).transfer_leadership(Some(NodeId(3)), soon());
    let error = transfer.await.unwrap_err();
    let is_silent = matches!(error, MembershipError::SilentSuccessor { node } if node == NodeId(3));
    assert!(is_silent, "{error}");
    assert_eq!(cluster.leader().await, 1);
    put(cluster.node(1), "goes-on").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_passes_over_a_voter_that_has_just_died() {
    let cluster = TestCluster::formed(3).await;
    cluster.lead(3).await;
    let leader = cluster.node(3);
    eventually("both followers have every entry", || {
        let metrics = leader.cluster.raft.metrics().borrow_watched().clone();
        [1, 2].map(|node| crate::membership::lag(&metrics, node)) == [Some(0); 2]
    })
    .await;
    cluster.set_isolated(1, true);
    // Node 2 must get it from the transfer, not from an election of its own.
    cluster.hold_leader(3);
    let successor = leader.transfer_leadership(None, soon()).await;
    assert_eq!(successor.unwrap(), NodeId(2));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_vote_is_taken_and_given_back() {
    let cluster = TestCluster::formed(4).await;
    let first = cluster.leader().await;
    let leader = cluster.node(first);
    let others: Vec<NodeId> = (1..=4).filter(|node| *node != first).map(NodeId).collect();
    let (node, other) = (others[0], others[1]);
    for _ in 0..2 {
        leader.demote(node, false, soon()).await.unwrap();
        assert!(leader.is_member(node) && !leader.is_voter(node));
    }
    let few = leader.demote(other, false, soon()).await.unwrap_err();
    assert_matches!(few, MembershipError::TooFewVoters { left: 2 }, "{few}");
    put(cluster.node(node.0), "without-a-vote").await.unwrap();
    for _ in 0..2 {
        leader.promote(node, soon()).await.unwrap();
        assert!(leader.is_voter(node));
    }
    for outcome in [
        leader.promote(NodeId(9), soon()).await,
        leader.demote(NodeId(9), true, soon()).await,
    ] {
        let error = outcome.unwrap_err();
        assert_matches!(error, MembershipError::Unknown { .. }, "{error}");
    }
    let leads = leader.demote(NodeId(first), false, soon()).await;
    let error = leads.unwrap_err();
    assert_matches!(error, MembershipError::Leads { .. }, "{error}");
    put(leader, "goes-on").await.unwrap();
}

/// Barriers pass again at once, while the leader withholds its heartbeats and refuses writes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_waits_for_an_expired_lease_to_be_renewed() {
    // Any quorum of four that renews the lease includes a quorum of the three that stay.
    let cluster = TestCluster::formed(4).await;
    let first = cluster.leader().await;
    let (leader, other) = (cluster.node(first), NodeId(first % 4 + 1));
    cluster.set_link_cut(first, true);
    eventually("the lease has expired", || {
        leader.quorum.acknowledged() > Some(leader.options.election_timeout_max)
    })
    .await;
    cluster.set_link_cut(first, false);
    leader.demote(other, false, soon()).await.unwrap();
    assert!(!leader.is_voter(other));
}

/// With its vote nothing could be decided any more, not even to take it back.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_learner_that_died_gets_no_vote() {
    let mut cluster = TestCluster::formed(2).await;
    let first = cluster.leader().await;
    let (leader, learner) = (cluster.node(first).clone(), NodeId(3 - first));
    leader.demote(learner, true, soon()).await.unwrap();
    cluster.stop(learner.0).await;
    let member = Member {
        node: learner,
        grpc_address: cluster.seat(learner.0).options().grpc_address,
    };
    let shortly = || runtime::now() + Duration::from_secs(2);
    for outcome in [
        leader.promote(learner, shortly()).await,
        leader.add_voter(&member, shortly()).await.map(|_| ()),
    ] {
        let error = outcome.unwrap_err();
        let is_silent = matches!(error, MembershipError::Silent { node } if node == learner);
        assert!(is_silent, "{error}");
    }
    put(&leader, "goes-on").await.unwrap();
    cluster.start(learner.0).await.unwrap();
    leader.promote(learner, soon()).await.unwrap();
    assert!(leader.is_voter(learner));
}

/// The voters of a node: one set, or two while a change is unfinished.
fn voters(node: &RaftNode) -> Vec<BTreeSet<u64>> {
    let metrics = node.cluster.raft.metrics();
    let metrics = metrics.borrow_watched();
    metrics
        .membership_config
        .membership()
        .get_joint_config()
        .clone()
}

/// Leaves the change from voters 1 and 2 to all three halfway, as a leader does that is killed or runs out of time.
async fn leave_halfway(leader: &Arc<RaftNode>) {
    // A busy machine may have kept its followers from answering, and then it takes nothing.
    leader.confirm_leads(soon()).await.unwrap();
    let metrics = leader.cluster.raft.metrics();
    let nodes: BTreeMap<u64, NodeAddress> = metrics
        .borrow_watched()
        .membership_config
        .nodes()
        .map(|(node, address)| (*node, address.clone()))
        .collect();
    let sets = vec![BTreeSet::from([1, 2]), BTreeSet::from([1, 2, 3])];
    let halfway = Membership::new(sets.clone(), nodes).unwrap();
    let raft = &leader.cluster.raft;
    let blank = openraft::EntryPayload::Blank;
    raft.append_membership(halfway, blank, []).await.unwrap();
    assert_eq!(voters(leader), sets);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn adding_a_voter_again_finishes_the_change_that_was_left_halfway() {
    let cluster = TestCluster::formed(3).await;
    // No duty comes first.
    for node in cluster.running() {
        node.tasks.close_and_wait(super::PATIENCE).await.unwrap();
    }
    let leader = cluster.node(cluster.leader().await);
    leave_halfway(leader).await;
    let member = Member {
        node: NodeId(3),
        grpc_address: cluster.seat(3).options().grpc_address,
    };
    leader.add_voter(&member, soon()).await.unwrap();
    assert_eq!(voters(leader), [BTreeSet::from([1, 2, 3])]);
}

/// A leader that lost touch for a moment refuses to go on. Nobody else would finish the change soon.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_goes_on_once_the_majority_answers_again() {
    let cluster = TestCluster::formed(3).await;
    // No duty comes first.
    for node in cluster.running() {
        node.tasks.close_and_wait(super::PATIENCE).await.unwrap();
    }
    let first = cluster.leader().await;
    let leader = cluster.node(first);
    leave_halfway(leader).await;
    cluster.set_link_cut(first, true);
    let lease = leader.options.election_timeout_max;
    eventually("the others are silent", || {
        let mut others = (1..=3).filter(|node| *node != first);
        others.all(|node| leader.silence_of(NodeId(node)) > Some(lease))
    })
    .await;
    let mending = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        cluster.set_link_cut(first, false);
    };
    let (changed, ()) = tokio::join!(leader.finish_change(soon()), mending);
    changed.unwrap();
    assert_eq!(voters(leader), [BTreeSet::from([1, 2, 3])]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_leader_finishes_the_change_that_was_left_halfway() {
    let cluster = TestCluster::formed(3).await;
    let old = cluster.leader().await;
    let leader = cluster.node(old).clone();
    leader.tasks.close_and_wait(super::PATIENCE).await.unwrap();
    leave_halfway(&leader).await;
    let new = old % 2 + 1;
    cluster.lead(new).await;
    eventually("one set of voters", || {
        voters(cluster.node(new)) == [BTreeSet::from([1, 2, 3])]
    })
    .await;
    put(cluster.node(new), "goes-on").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn configured_copies_that_the_cluster_has_outgrown_are_raised() {
    let mut cluster = TestCluster::seats(3).await;
    cluster.adjust = |options| {
        (options.copies, options.write_copies) = (1, 1);
        options.allows_weak_durability = false;
    };
    cluster.form().await;
    let in_force = crate::facts::cluster(&*cluster.node(1).state)
        .unwrap()
        .unwrap();
    assert_eq!((in_force.copies, in_force.write_copies), (2, 2));
}
