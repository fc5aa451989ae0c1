//! Who may take part, and who forms the cluster.

use std::assert_matches;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use metadata::changes::Changes;
use metadata::ids::{LogIndex, NodeId};
use metadata::log::{LogError, MetadataLog};
use openraft::alias::LeaderIdOf;
use openraft::entry::RaftEntry;
use openraft::vote::RaftLeaderId;
use storage::log::LogStore;
use storage::memory::{MemoryLogStore, MemoryStateStore};
use storage::state::{Applied, StateStore};

use super::{TestCluster, eventually, has_tag, put, soon};
use crate::network::convert;
use crate::network::peers::{CLUSTER_HEADER, DISK_HEADER};
use crate::types::{LogEntry, LogId, TypeConfig, Vote};
use crate::{Formation, Member, MembershipError, RaftNode, RaftOptions, StartError};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wiped_disk_does_not_vote_and_says_why() {
    let mut cluster = TestCluster::formed(3).await;
    put(cluster.node(1), "kept").await.unwrap();
    for node in cluster.running() {
        eventually("all registered", || {
            metadata::log::read(&**node, metadata::query::nodes)
                .unwrap()
                .len()
                == 3
        })
        .await;
    }
    let wiped = cluster.follower().await;
    cluster.stop(wiped).await;
    cluster.lose_disk(wiped);
    cluster.adjust = |options| options.disk_id = format!("{}-new", options.disk_id);
    let refused = cluster.start(wiped).await.unwrap_err();
    assert_matches!(refused, StartError::DiskReplaced { node } if node.0 == wiped, "{refused}");
    assert!(!cluster.node(wiped).has_joined());
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(
        !has_tag(cluster.node(wiped), "kept"),
        "it takes no part, not even as a follower"
    );
    let others: Vec<_> = (1..=3).filter(|node| *node != wiped).collect();
    put(cluster.node(others[0]), "goes-on").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wiped_disk_that_knows_nobody_to_ask_is_told_by_those_who_call() {
    let mut cluster = TestCluster::formed(3).await;
    let wiped = cluster.follower().await;
    let leader = cluster.leader().await;
    // What the leader's calls say is looked up now and then.
    eventually("the leader knows the disk", || {
        let request = cluster
            .node(leader)
            .cluster
            .peers
            .request(NodeId(wiped), ());
        request
            .metadata()
            .contains_key(crate::network::peers::DISK_HEADER)
    })
    .await;
    cluster.stop(wiped).await;
    cluster.lose_disk(wiped);
    cluster.adjust = |options| {
        options.disk_id = format!("{}-new", options.disk_id);
        options.formation = Formation::Manual;
        options.members.clear();
    };
    let started = cluster.start(wiped).await;
    if let Ok(()) = started {
        let failed = tokio::time::timeout(super::PATIENCE, cluster.node(wiped).failed())
            .await
            .unwrap();
        assert!(failed.to_string().contains("replace the node"), "{failed}");
    }
    let log = &cluster.node(wiped).log;
    assert!(log.is_empty().unwrap(), "it took no entry and gave no vote");
}

/// Returns a cluster, a stopped follower whose disk was rolled back to before it acknowledged the tag `t9`, and the term
/// of its last acknowledgement.
async fn with_rolled_back_follower() -> (TestCluster, u64, u64) {
    let mut cluster = TestCluster::formed(3).await;
    put(cluster.node(1), "before").await.unwrap();
    let leader = cluster.leader().await;
    let other = cluster.follower().await;
    let data = cluster.seat(other).directory.path().to_owned();
    let snapshot = tempfile::tempdir().unwrap();
    let copy = |from: &std::path::Path, to: &std::path::Path| {
        let copied = std::process::Command::new("cp")
            .args(["-a", &format!("{}/.", from.display())])
            .arg(to)
            .status();
        assert!(copied.unwrap().success());
    };
    cluster.stop(other).await;
    copy(&data, snapshot.path());
    cluster.start(other).await.unwrap();
    cluster.hold_leader(leader);
    for number in 0..10 {
        put(cluster.node(leader), &format!("t{number}"))
            .await
            .unwrap();
    }
    eventually("acknowledged", || has_tag(cluster.node(other), "t9")).await;
    // In order, a restart is nothing to complain of.
    cluster.stop(other).await;
    cluster.start(other).await.unwrap();
    cluster.hold_leader(leader);
    let term = cluster.node(leader).status().term;
    let index = put(cluster.node(other), "again").await.unwrap();
    // A follower can apply an entry before the leader has received its acknowledgement.
    eventually("the leader has the acknowledgement", || {
        let leader = cluster.node(leader);
        leader.cluster.peers.acknowledged(NodeId(other), term) >= index.0
            || leader.status().term > term
    })
    .await;
    cluster.stop(other).await;
    cluster.lose_disk(other);
    copy(snapshot.path(), &data);
    (cluster, other, term)
}

/// Starts the rolled-back node. Returns the reason why it was refused, or `None` if it has caught up.
async fn refusal_of(cluster: &mut TestCluster, node: u64) -> Option<String> {
    if let Err(refused) = cluster.start(node).await {
        return Some(refused.to_string());
    }
    tokio::select! {
        failed = cluster.node(node).failed() => Some(failed.to_string()),
        () = eventually("caught up", || has_tag(cluster.node(node), "t9")) => None,
    }
}

/// A new leader counts no acknowledgement of an earlier term, so it treats the node as a follower that lags.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_disk_that_was_put_back_catches_up_after_an_election() {
    let (mut cluster, other, _) = with_rolled_back_follower().await;
    let leader = cluster.leader().await;
    let third = (1..=3).find(|node| ![leader, other].contains(node));
    cluster.lead(third.unwrap()).await;
    assert_eq!(refusal_of(&mut cluster, other).await, None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_disk_that_was_put_back_as_a_whole_is_refused() {
    // A stall of the machine can cause an election, which leads to the case of the previous test.
    let mut elections = 0;
    let (mut cluster, other, refused) = loop {
        let (mut cluster, other, term) = with_rolled_back_follower().await;
        if let Some(refused) = refusal_of(&mut cluster, other).await {
            break (cluster, other, refused);
        }
        let now = cluster.node(other).status().term;
        assert!(now > term, "it was accepted in the same term");
        elections += 1;
        eprintln!("the term rose from {term} to {now}, so the test starts again");
        assert!(elections < 5, "the leader changes too often");
    };
    let leader = cluster.leader().await;
    assert!(
        refused.contains("was rolled back, for example"),
        "{refused}"
    );
    assert!(!has_tag(cluster.node(other), "t9"));
    put(cluster.node(leader), "goes-on").await.unwrap();
    // It remembers, when nobody is left who could tell it.
    for node in 1..=3 {
        cluster.stop(node).await;
    }
    let again = cluster.start(other).await.unwrap_err();
    assert_matches!(again, StartError::DiskWentBack { .. }, "{again}");
}

/// Node 1 and the lost disk had what was acknowledged last. Node 3 has to tell the empty one before it has a leader to register
/// with.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wiped_disk_gives_no_vote_to_a_node_that_comes_back_changed() {
    let mut cluster = TestCluster::formed(3).await;
    for node in cluster.running() {
        eventually("all registered", || {
            let nodes = metadata::log::read(&**node, metadata::query::nodes);
            nodes.unwrap().len() == 3
        })
        .await;
    }
    for node in 1..=3 {
        cluster.stop(node).await;
    }
    cluster.lose_disk(2);
    cluster.adjust = |options| {
        options.http_address = "elsewhere:1".into();
        if options.node == NodeId(2) {
            options.disk_id = "disk-2-new".into();
            options.formation = Formation::Manual;
            options.members.clear();
        }
    };
    // It may be told at once, or later.
    let _ = cluster.start(2).await;
    cluster.start(3).await.unwrap();
    tokio::time::sleep(5 * cluster.seat(3).options().election_timeout_max).await;
    assert!(!cluster.node(3).is_leader());
    let log = &cluster.node(2).log;
    assert!(log.is_empty().unwrap(), "it took no entry and gave no vote");
}

/// One node by itself. The others, which do not run yet, wait to be added; nobody has a list of members.
pub(super) async fn alone(seats: u64) -> TestCluster {
    let mut cluster = TestCluster::seats(seats).await;
    cluster.adjust = |options| {
        options.members.clear();
        if options.node != NodeId(1) {
            options.formation = Formation::Manual;
        }
    };
    cluster.start(1).await.unwrap();
    cluster.settled().await;
    cluster.level_raised().await;
    cluster
}

/// One node that grew into three: its own list of members stayed empty.
pub(super) async fn grown() -> TestCluster {
    let mut cluster = alone(3).await;
    for node in [2, 3] {
        cluster.start(node).await.unwrap();
        cluster.hold_leader(1);
        let member = Member {
            node: NodeId(node),
            grpc_address: cluster.seat(node).options().grpc_address,
        };
        cluster.node(1).add_voter(&member, soon()).await.unwrap();
    }
    cluster.settled().await;
    for node in [2, 3] {
        eventually("the disk of node 1 is known", || {
            let request = cluster.node(node).cluster.peers.request(NodeId(1), ());
            let headers = request.metadata();
            headers.contains_key(DISK_HEADER) && headers.contains_key(CLUSTER_HEADER)
        })
        .await;
    }
    put(cluster.node(2), "kept").await.unwrap();
    cluster
}

async fn lose_disk_of_first(cluster: &mut TestCluster) {
    cluster.stop(1).await;
    cluster.lose_disk(1);
    cluster.adjust = without_disk_of_first;
}

fn without_disk_of_first(options: &mut RaftOptions) {
    options.members.clear();
    match options.node {
        NodeId(1) => options.disk_id = "disk-1-new".into(),
        _ => options.formation = Formation::Manual,
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_first_node_of_a_grown_cluster_does_not_form_another_one_after_losing_its_disk() {
    let mut cluster = grown().await;
    lose_disk_of_first(&mut cluster).await;
    put(cluster.node(2), "goes-on").await.unwrap();
    // The time in which the others must call it before it forms a cluster. Their call ends the wait.
    cluster.adjust = |options| {
        without_disk_of_first(options);
        options.election_timeout_max = super::PATIENCE;
    };
    let refused = cluster.start(1).await.unwrap_err();
    assert_matches!(refused, StartError::DiskReplaced { .. }, "{refused}");
    assert!(cluster.node(1).log.is_empty().unwrap());
    put(cluster.node(3), "still").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_cluster_acknowledges_nothing_once_the_first_one_calls() {
    let mut cluster = grown().await;
    lose_disk_of_first(&mut cluster).await;
    // Nobody calls while it starts, so it cannot know better.
    cluster.seat(1).set_front_cut(true);
    cluster.start(1).await.unwrap();
    cluster.settled().await;
    let wiped = cluster.node(1).clone();
    assert!(wiped.is_ready());
    cluster.seat(1).set_front_cut(false);
    eventually("the first cluster is heard", || !wiped.is_ready()).await;
    assert!(wiped.is_claimed_elsewhere());
    let refused = put(&wiped, "acknowledged-twice").await.unwrap_err();
    assert_matches!(refused, LogError::NoLeader, "{refused}");
    assert!(wiped.barrier(soon()).await.is_err());
    assert!(!has_tag(&wiped, "acknowledged-twice"));
    put(cluster.node(2), "goes-on").await.unwrap();
    assert!(!cluster.node(2).is_claimed_elsewhere());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_is_formed_when_all_its_members_run() {
    let mut cluster = TestCluster::seats(3).await;
    for running in [1, 3] {
        cluster.open(running).await.unwrap();
        let joins = futures::future::join_all(cluster.running().map(|node| node.join()));
        let some = tokio::time::timeout(Duration::from_secs(2), joins).await;
        assert!(
            some.is_err() && cluster.running().all(|node| !node.has_joined()),
            "the silent ones may be a cluster that these have forgotten"
        );
    }
    cluster.open(2).await.unwrap();
    for joined in futures::future::join_all(cluster.running().map(|node| node.join())).await {
        joined.unwrap();
    }
    cluster.settled().await;
    put(cluster.node(3), "three-of-three").await.unwrap();
}

/// Node 3 was never there, node 1 forgot, node 2 is away: neither of the two that are left may take the other's word.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_that_know_nothing_do_not_form_a_second_cluster_while_those_that_know_are_away() {
    let mut cluster = TestCluster::seats(3).await;
    cluster.start_without_third().await;
    put(cluster.node(2), "kept").await.unwrap();
    for node in [1, 2] {
        cluster.stop(node).await;
    }
    cluster.lose_disk(1);
    cluster.adjust = |options| {
        if options.node == NodeId(1) {
            options.disk_id = "disk-1-new".into();
        }
    };
    for node in [1, 3] {
        cluster.open(node).await.unwrap();
    }
    let joins = futures::future::join_all(cluster.running().map(|node| node.join()));
    let joined = tokio::time::timeout(Duration::from_secs(3), joins).await;
    assert!(joined.is_err(), "{joined:?}");
    for node in cluster.running() {
        assert!(!node.has_joined() && node.log.is_empty().unwrap());
    }
    cluster.open(2).await.unwrap();
    let (refused, second, third) = tokio::join!(
        cluster.node(1).join(),
        cluster.node(2).join(),
        cluster.node(3).join()
    );
    assert_matches!(refused, Err(StartError::DiskReplaced { node: NodeId(1) }));
    second.unwrap();
    third.unwrap();
    // Nodes 2 and 3 are two of the three voters.
    eventually("node 3 has what node 2 kept", || {
        has_tag(cluster.node(3), "kept")
    })
    .await;
    put(cluster.node(3), "goes-on").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_with_another_list_is_refused_and_says_why() {
    let mut cluster = TestCluster::seats(3).await;
    cluster.adjust = |options| {
        if options.node == NodeId(3) {
            options.members.push(Member {
                node: NodeId(4),
                grpc_address: "127.0.0.1:1".into(),
            });
        }
    };
    cluster.open(1).await.unwrap();
    cluster.open(3).await.unwrap();
    // Neither may form a cluster that the other does not mean.
    for node in [1, 3] {
        let refused = cluster.node(node).join().await.unwrap_err();
        assert_matches!(refused, StartError::MembersDiffer { .. }, "{refused}");
        let text = refused.to_string();
        assert!(text.contains("4=127.0.0.1:1"), "{text}");
        assert!(cluster.node(node).log.is_empty().unwrap());
    }
    for node in [1, 3] {
        cluster.stop(node).await;
    }
    cluster.start_without_third().await;
    let refused = cluster.start(3).await.unwrap_err();
    assert_matches!(refused, StartError::MembersDiffer { .. }, "{refused}");
    cluster.stop(3).await;
    cluster.adjust = |_| {};
    cluster.start(3).await.unwrap();
    cluster.settled().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operator_forms_the_cluster_where_the_configuration_does_not() {
    let mut cluster = TestCluster::seats(3).await;
    cluster.adjust = |options| options.formation = Formation::Manual;
    cluster.start_all().await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(
        cluster
            .running()
            .all(|node| node.leader().is_none() && !node.is_ready())
    );
    let refused = cluster.node(1).promote(NodeId(2), soon()).await;
    assert_eq!(refused.unwrap_err().to_string(), "no leader is known");

    let members = cluster.seat(2).options().members;
    let others: Vec<Member> = members
        .iter()
        .filter(|member| member.node != NodeId(2))
        .cloned()
        .collect();
    let refused = cluster.node(2).initialize(&others).await.unwrap_err();
    assert_matches!(refused, MembershipError::Invalid(_), "{refused}");
    cluster.node(2).initialize(&members).await.unwrap();
    cluster.settled().await;
    put(cluster.node(1), "formed").await.unwrap();
    let again = cluster.node(2).initialize(&members).await.unwrap_err();
    assert_matches!(again, MembershipError::AlreadyInitialized, "{again}");
}

#[tokio::test]
async fn a_state_that_lacks_purged_entries_is_refused() {
    let cluster = TestCluster::seats(1).await;
    let log = Arc::new(MemoryLogStore::new());
    let entry = |index| LogEntry::new_blank(LogId::new(LeaderIdOf::<TypeConfig>::new(1, 1), index));
    let entries = (0..=9)
        .map(|index| (index, convert::encode_entry(&entry(index))))
        .collect();
    log.append(entries, Box::new(|_| ())).unwrap();
    let marker = convert::encode_log_id(&entry(5).log_id);
    log.purge_through(5, marker).unwrap();
    let state = Arc::new(MemoryStateStore::new());
    let Err(refused) = RaftNode::open(cluster.seat(1).options(), log, state).await else {
        panic!("opened with a hole between state and log");
    };
    assert!(
        matches!(
            refused,
            StartError::StateTooOld {
                purged: LogIndex(5),
                ..
            }
        ),
        "{refused}"
    );
}

/// The vote went with the log: a node that starts with an older log, or none, could vote twice in a term.
#[tokio::test]
async fn a_log_older_than_the_state_is_refused() {
    let cluster = TestCluster::seats(1).await;
    let applied = |term| Applied {
        index: LogIndex(7),
        log_id: convert::encode_log_id(&LogId::new(LeaderIdOf::<TypeConfig>::new(term, 1), 7)),
        membership: Bytes::new(),
    };
    for (voted, term) in [(None, 1), (Some(3), 4)] {
        let log = Arc::new(MemoryLogStore::new());
        if let Some(term) = voted {
            let vote = convert::encode_vote(&Vote::new(term, 1));
            log.set_hard_state("vote", vote, true).unwrap();
        }
        let state = Arc::new(MemoryStateStore::new());
        state.commit(Changes::default(), applied(term)).unwrap();
        let opened = RaftNode::open(cluster.seat(1).options(), log, state).await;
        let is_refused = matches!(
            opened,
            Err(StartError::LogLost {
                applied: LogIndex(7)
            })
        );
        assert!(is_refused, "vote {voted:?}, applied term {term}");
    }
}

#[tokio::test]
async fn a_log_without_its_beginning_is_refused() {
    let cluster = TestCluster::seats(1).await;
    let log = Arc::new(MemoryLogStore::new());
    let entry = LogEntry::new_blank(LogId::new(LeaderIdOf::<TypeConfig>::new(1, 1), 5));
    let entries = vec![(5, convert::encode_entry(&entry))];
    log.append(entries, Box::new(|_| ())).unwrap();
    let state = Arc::new(MemoryStateStore::new());
    let opened = RaftNode::open(cluster.seat(1).options(), log, state).await;
    assert!(matches!(opened, Err(StartError::LogLost { .. })));
}
