//! Members that do something else with blobs than to hold them.

use std::assert_matches;
use std::sync::Arc;

use metadata::ids::NodeId;
use metadata::log::{self, MetadataLog as _};
use metadata::profile::BlobDuty;
use metadata::query;

use super::{TestCluster, eventually, put, soon};
use crate::{DutyObstacle, Formation, Member, MembershipError, RaftNode, RaftOptions};

/// One node, and others that wait to be added; the third one is to be an edge.
fn with_an_edge(options: &mut RaftOptions) {
    options.members.clear();
    if options.node != NodeId(1) {
        options.formation = Formation::Manual;
    }
    if options.node == NodeId(3) {
        options.profile.blobs = BlobDuty::Cache;
    }
}

/// The same after somebody changed the configuration of the second one.
fn with_two_edges(options: &mut RaftOptions) {
    with_an_edge(options);
    if options.node == NodeId(2) {
        options.profile.blobs = BlobDuty::Cache;
    }
}

fn duty(node: &Arc<RaftNode>, of: u64) -> BlobDuty {
    let known = log::read(&**node, |view| query::node(view, NodeId(of)));
    known.unwrap().unwrap().profile.blobs
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_edge_never_votes_and_a_voter_is_no_edge() {
    let mut cluster = TestCluster::seats(3).await;
    cluster.adjust = with_an_edge;
    cluster.start(1).await.unwrap();
    cluster.level_raised().await;
    for (node, votes, is_new) in [(2, true, true), (3, false, true), (3, false, false)] {
        if is_new {
            cluster.start(node).await.unwrap();
            cluster.hold_leader(1);
        }
        let member = Member {
            node: NodeId(node),
            grpc_address: cluster.seat(node).options().grpc_address,
        };
        let added = cluster.node(1).add_voter(&member, soon()).await.unwrap();
        assert_eq!(
            (added, cluster.node(1).is_voter(NodeId(node))),
            (votes, votes)
        );
    }
    cluster.settled().await;
    let refused = cluster.node(1).promote(NodeId(3), soon()).await;
    let error = refused.unwrap_err();
    assert_matches!(error, MembershipError::Edge { .. }, "{error}");
    let before = cluster.node(3).applied();
    put(cluster.node(3), "through-the-edge").await.unwrap();
    let tags = cluster.node(3).tags_set_since(before).unwrap();
    assert_eq!(tags[0].tag.as_str(), "through-the-edge");

    // A voter that shall be an edge goes on as before until it has no vote.
    cluster.stop(2).await;
    cluster.adjust = with_two_edges;
    cluster.start(2).await.unwrap();
    cluster.settled().await;
    let obstacle = || cluster.node(2).duty_obstacle().unwrap();
    assert_eq!(obstacle(), Some(DutyObstacle::Votes { node: NodeId(2) }));
    assert_eq!(duty(cluster.node(2), 2), BlobDuty::Hold);
    cluster.lead(1).await;
    let demoted = cluster.node(1).demote(NodeId(2), true, soon()).await;
    demoted.unwrap();
    eventually("it is an edge", || {
        duty(cluster.node(1), 2) == BlobDuty::Cache
    })
    .await;
    assert_eq!(obstacle(), None);
}

/// With a vote it could not register as an edge any more.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_edge_that_did_not_introduce_itself_gets_no_vote() {
    let mut cluster = TestCluster::seats(3).await;
    cluster.adjust = with_an_edge;
    cluster.start(1).await.unwrap();
    cluster.level_raised().await;
    // It answers, and registers only after it joined.
    cluster.open(3).await.unwrap();
    let member = Member {
        node: NodeId(3),
        grpc_address: cluster.seat(3).options().grpc_address,
    };
    let leader = cluster.node(1);
    leader.add_learner(&member, soon()).await.unwrap();
    let unknown = leader.is_edge(NodeId(3), runtime::now()).await;
    assert_matches!(unknown, Err(MembershipError::NotIntroduced { .. }));
    cluster.node(3).join().await.unwrap();
    let votes = leader.add_voter(&member, soon()).await.unwrap();
    assert!(!votes && !leader.is_voter(NodeId(3)));
}
