//! Uploads to repositories whose rule says where their copies belong.

use std::assert_matches;

use metadata::command::{Command, SetNodeState, SetPlacementRules};
use metadata::ids::LogIndex;
use metadata::pattern::RepositoryPattern;
use metadata::placement::{Acknowledgement, PlacementTerms};
use metadata::profile::NodeProfile;

use super::*;

/// Nodes 1 and 2 in eu, 3 and 4 in us; R = 2, W = 2.
fn cluster(terms: PlacementTerms) -> Cluster {
    let cluster = Cluster::new(4, 2, 2);
    for node in 1..=4 {
        let region = if node <= 2 { "eu" } else { "us" };
        let profile = NodeProfile {
            region: region.to_owned(),
            ..NodeProfile::default()
        };
        cluster.log.register(NodeId(node), profile).unwrap();
    }
    let rules = SetPlacementRules {
        expected_revision: LogIndex(0),
        rules: vec![(RepositoryPattern::parse("*").unwrap(), terms)],
    };
    cluster
        .log
        .apply(Command::SetPlacementRules(rules))
        .unwrap();
    cluster
}

fn regions(names: &[&str], acknowledgement: Acknowledgement) -> PlacementTerms {
    PlacementTerms {
        regions: names.iter().map(|name| (*name).to_owned()).collect(),
        copies: 0,
        acknowledgement,
    }
}

async fn push(cluster: &Cluster, seed: u64) -> Result<Copies, ReplicationError> {
    let body = noise(MIB, seed);
    let staged = staged(cluster, &body).await;
    let mut spread = start(cluster, staged.reader());
    spread.finish(end_of(cluster, &body)).await
}

#[tokio::test(start_paused = true)]
async fn copies_go_where_the_rule_of_the_repository_wants_them() {
    let inside = cluster(regions(&["eu"], Acknowledgement::Majority));
    let copies = push(&inside, 40).await.unwrap();
    assert_eq!((copies.holders, copies.counts_own), (vec![TWO], true));
    assert_eq!(
        inside.network.pushes(THREE) + inside.network.pushes(NodeId(4)),
        0
    );
    stop(inside).await;
    // This node is elsewhere: its own copy is none.
    let outside = cluster(regions(&["us"], Acknowledgement::Majority));
    let copies = push(&outside, 41).await.unwrap();
    assert_eq!(
        (copies.holders, copies.counts_own),
        (vec![THREE, NodeId(4)], false)
    );
    stop(outside).await;
}

#[tokio::test(start_paused = true)]
async fn a_push_waits_for_a_copy_in_each_region() {
    let cluster = cluster(regions(&["eu", "us"], Acknowledgement::PerRegion));
    let copies = push(&cluster, 42).await.unwrap();
    assert!(copies.holders.iter().any(|node| node.0 > 2), "{copies:?}");
    cluster.network.cut(ONE, THREE);
    cluster.network.cut(ONE, NodeId(4));
    let error = push(&cluster, 43).await.unwrap_err();
    assert_matches!(error, ReplicationError::TooFewCopies { .. }, "{error}");
    stop(cluster).await;
}

/// Nobody knows yet whether a node that was just lost comes back.
#[tokio::test(start_paused = true)]
async fn a_push_waits_for_a_lost_node_until_that_is_held_to_be_down() {
    let cluster = cluster(regions(&["eu"], Acknowledgement::All));
    cluster.network.cut(ONE, TWO);
    let started = tokio::time::Instant::now();
    let error = push(&cluster, 44).await.unwrap_err();
    assert_matches!(error, ReplicationError::TooFewCopies { .. }, "{error}");
    assert!(started.elapsed() >= ReplicationOptions::default().copies_timeout);

    let set_down = |is_down| {
        let change = SetNodeState::down(TWO, is_down);
        cluster.log.apply(Command::SetNodeState(change)).unwrap();
    };
    set_down(true);
    let started = tokio::time::Instant::now();
    let error = push(&cluster, 45).await.unwrap_err();
    assert_matches!(&error, ReplicationError::NodesDown(nodes) if *nodes == [TWO], "{error}");
    assert!(started.elapsed() < Duration::from_secs(1));

    cluster.network.heal(ONE, TWO);
    set_down(false);
    let copies = push(&cluster, 46).await.unwrap();
    assert_eq!((copies.holders, copies.counts_own), (vec![TWO], true));
    stop(cluster).await;
}

#[tokio::test(start_paused = true)]
async fn a_push_outlasts_its_timeout_while_a_slow_link_takes_bytes() {
    let cluster = cluster(regions(&["eu"], Acknowledgement::All));
    cluster.network.set_round_trip_us(ONE, TWO, 16_000_000);
    assert_eq!(push(&cluster, 47).await.unwrap().holders, [TWO]);
    stop(cluster).await;
}

#[tokio::test(start_paused = true)]
async fn a_push_that_waits_for_a_second_region_goes_on_when_that_is_lost() {
    let cluster = cluster(PlacementTerms::default());
    let witness = NodeProfile {
        region: "asia".to_owned(),
        blobs: metadata::profile::BlobDuty::None,
        ..NodeProfile::default()
    };
    cluster.log.register(NodeId(5), witness).unwrap();
    cluster
        .log
        .apply(metadata::placement::Goal::Region.command().unwrap())
        .unwrap();
    let copies = push(&cluster, 50).await.unwrap();
    assert!(copies.holders.iter().all(|node| node.0 > 2), "{copies:?}");

    for node in [THREE, NodeId(4)] {
        cluster.network.cut(crate::testing::ONE, node);
    }
    assert_matches!(
        push(&cluster, 51).await,
        Err(ReplicationError::TooFewCopies { .. })
    );
    let lose = async {
        tokio::time::sleep(std::time::Duration::from_secs(15)).await;
        cluster
            .log
            .apply(metadata::placement::set_lost_regions(vec!["us".to_owned()]).unwrap())
            .unwrap();
    };
    let (copies, ()) = tokio::join!(push(&cluster, 52), lose);
    assert_eq!(copies.unwrap().holders, [TWO]);
    stop(cluster).await;
}

#[tokio::test(start_paused = true)]
async fn a_push_that_needs_a_lost_region_names_its_nodes_until_they_respond() {
    let cluster = cluster(regions(&["eu", "us"], Acknowledgement::PerRegion));
    for command in [
        metadata::placement::Goal::Region.command(),
        metadata::placement::set_lost_regions(vec!["us".to_owned()]),
    ] {
        cluster.log.apply(command.unwrap()).unwrap();
    }
    push(&cluster, 53).await.unwrap();
    for node in [THREE, NodeId(4)] {
        cluster.network.cut(crate::testing::ONE, node);
    }
    let refused = push(&cluster, 54).await;
    assert_matches!(
        &refused,
        Err(ReplicationError::NodesDown(nodes)) if nodes == &[THREE, NodeId(4)]
    );
    stop(cluster).await;
}

#[tokio::test(start_paused = true)]
async fn a_push_fails_at_once_when_a_region_that_it_needs_is_full() {
    let cluster = cluster(regions(&["eu", "us"], Acknowledgement::PerRegion));
    cluster.network.refuse_pushes(THREE, true);
    assert!(
        push(&cluster, 55)
            .await
            .unwrap()
            .holders
            .contains(&NodeId(4))
    );

    cluster.network.refuse_pushes(NodeId(4), true);
    let started = tokio::time::Instant::now();
    let refused = push(&cluster, 56).await;
    assert_matches!(
        &refused,
        Err(ReplicationError::NodesFull(nodes)) if nodes == &[THREE, NodeId(4)]
    );
    assert!(started.elapsed() < Duration::from_secs(1));
    stop(cluster).await;
}

#[tokio::test(start_paused = true)]
async fn a_new_rule_forbids_new_copies_before_the_blob_is_recounted() {
    let cluster = cluster(regions(&[], Acknowledgement::Majority));
    let digest = cluster.put(&noise(1000, 1), &[NodeId(1), TWO]).await;
    let may_store =
        |node| crate::state::may_store(&cluster.log.on_node(NodeId(node)), &digest).unwrap();
    assert_eq!([may_store(2), may_store(3)], [true, true]);

    let pattern = RepositoryPattern::parse(crate::testing::repository().as_str()).unwrap();
    let topology = metadata::log::read(&cluster.log, metadata::placement::Topology::load).unwrap();
    let rules = SetPlacementRules {
        expected_revision: topology.rules.revision,
        rules: vec![(pattern, regions(&["eu"], Acknowledgement::Majority))],
    };
    let command = Command::SetPlacementRules(rules);
    cluster.log.apply(command).unwrap();
    assert_eq!([may_store(2), may_store(3)], [true, false]);
}
