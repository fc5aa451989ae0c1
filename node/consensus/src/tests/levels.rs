//! Programs of several versions in one cluster.

use std::assert_matches;

use metadata::feature_level::{FLOOR, Hold};
use metadata::ids::NodeId;
use metadata::log::{LogError, MetadataLog as _};
use metadata::profile::FEATURE_LEVEL;
use metadata::resource::{self, SINGLETON};
use proto::resource::UpgradeHold;

use super::{PATIENCE, TestCluster, eventually, put, soon};
use crate::{Formation, Member, MembershipError, RaftOptions, StartError};

/// Makes node `NODE` report the lowest feature level that this version supports.
fn old<const NODE: u64>(options: &mut RaftOptions) {
    if options.node == NodeId(NODE) {
        options.profile.feature_level = FLOOR;
    }
}

/// A cluster whose third node is old.
async fn mixed() -> TestCluster {
    let mut cluster = TestCluster::seats(3).await;
    cluster.adjust = old::<3>;
    cluster.start_all().await;
    cluster.settled().await;
    for node in cluster.running() {
        eventually("all registered", || {
            let nodes = metadata::log::read(&**node, metadata::query::nodes);
            nodes.unwrap().len() == 3
        })
        .await;
    }
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_new_waits_until_every_node_is_upgraded() {
    let mut cluster = mixed().await;
    for node in cluster.running() {
        let waiting = node.wait_in_force(FEATURE_LEVEL, runtime::now() + PATIENCE);
        let refused = futures::FutureExt::now_or_never(waiting).expect("it is refused at once");
        assert_matches!(refused, Err(LogError::NotInForce { .. }));
        put(node, &format!("v{}", node.node_id())).await.unwrap();
        assert_eq!(node.level_in_force().unwrap(), FLOOR);
    }
    cluster.stop(3).await;
    cluster.adjust = |_| {};
    cluster.start(3).await.unwrap();
    cluster.level_raised().await;
    let upgraded = cluster.node(3);
    let allowed = upgraded.wait_in_force(FEATURE_LEVEL, runtime::now());
    allowed.await.unwrap();

    cluster.stop(3).await;
    cluster.adjust = old::<3>;
    let refused = cluster.start(3).await.unwrap_err();
    let is_named = matches!(
        refused,
        StartError::TooOld {
            known: FLOOR,
            in_force: FEATURE_LEVEL
        }
    );
    assert!(is_named, "{refused}");
}

/// It registered with a newer program and came back with an older one, before the level rose.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_went_back_too_late_stops_and_says_why() {
    let mut cluster = mixed().await;
    cluster.stop(1).await;
    cluster.stop(3).await;
    cluster.adjust = |_| {};
    cluster.start(3).await.unwrap();
    cluster.level_raised().await;
    cluster.adjust = old::<1>;
    let why = match cluster.start(1).await {
        Ok(()) => {
            let failed = tokio::time::timeout(PATIENCE, cluster.node(1).failed());
            failed.await.unwrap().to_string()
        }
        Err(refused) => refused.to_string(),
    };
    assert!(why.contains("this binary is too old"), "{why}");
    put(cluster.node(2), "goes-on").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_old_program_does_not_join_a_newer_cluster() {
    let mut cluster = TestCluster::seats(2).await;
    cluster.adjust = |options| {
        options.members.clear();
        if options.node == NodeId(2) {
            options.formation = Formation::Manual;
        }
        old::<2>(options);
    };
    cluster.start(1).await.unwrap();
    // Nobody holds it back, so a command waits for it instead of being refused.
    let waited = cluster.node(1).wait_in_force(FEATURE_LEVEL, soon());
    waited.await.unwrap();
    cluster.start(2).await.unwrap();
    let member = Member {
        node: NodeId(2),
        grpc_address: cluster.seat(2).options().grpc_address,
    };
    let refused = cluster.node(1).add_learner(&member, soon()).await;
    let is_named = matches!(refused, Err(MembershipError::TooOld { known: FLOOR, .. }));
    assert!(is_named, "{refused:?}");
    assert_eq!(cluster.node(1).status().members.len(), 1);

    // Configured with the others, it asks them and says so itself.
    cluster.stop(2).await;
    cluster.adjust = old::<2>;
    let refused = cluster.start(2).await.unwrap_err();
    assert_matches!(
        refused,
        StartError::TooOld { known: FLOOR, .. },
        "{refused}"
    );
}

/// Nobody else can raise it meanwhile, and a node with a join token comes only after that.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_level_rises_while_a_new_node_is_waited_for() {
    let mut cluster = mixed().await;
    cluster.lead(1).await;
    let first = cluster.node(1).clone();
    let absent = Member {
        node: NodeId(4),
        grpc_address: "127.0.0.1:1".into(),
    };
    // Longer than anything else here may take.
    let deadline = runtime::now() + 10 * PATIENCE;
    let adding = tokio::spawn(async move { first.add_learner(&absent, deadline).await });
    cluster.stop(3).await;
    cluster.adjust = |_| {};
    cluster.start(3).await.unwrap();
    cluster.level_raised().await;
    assert!(!adding.is_finished());
    adding.abort();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_cluster_accepts_pushes_although_a_founder_never_registers() {
    let mut cluster = TestCluster::seats(3).await;
    cluster.start_without_third().await;
    let first = cluster.node(1);
    put(first, "v1").await.unwrap();
    let nodes = metadata::log::read(&**first, metadata::query::nodes).unwrap();
    assert_eq!((nodes.len(), first.level_in_force().unwrap()), (2, FLOOR));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hold_below_the_floor_moves_up_to_it() {
    let mut cluster = TestCluster::seats(1).await;
    cluster.adjust = |options| options.profile.feature_level = FLOOR - 1;
    cluster.start(1).await.unwrap();
    let hold = resource::put::<Hold>(SINGLETON, UpgradeHold { level: FLOOR - 1 }, None);
    cluster
        .node(1)
        .decided(hold.unwrap(), soon())
        .await
        .unwrap();
    let refused = cluster.node(1).wait_in_force(FLOOR, soon()).await;
    assert_matches!(refused, Err(LogError::NotInForce { .. }));

    cluster.stop(1).await;
    cluster.adjust = |_| {};
    cluster.start(1).await.unwrap();
    let node = cluster.node(1);
    eventually("the floor is active", || {
        node.level_in_force().unwrap() == FLOOR
    })
    .await;
    put(node, "v1").await.unwrap();
    let hold = metadata::log::read(&**node, |view| resource::get::<Hold>(view, SINGLETON));
    assert_eq!(hold.unwrap().unwrap().body.level, FLOOR);
    let refused = node.wait_in_force(FLOOR + 1, soon()).await;
    assert_matches!(refused, Err(LogError::NotInForce { .. }));
}
