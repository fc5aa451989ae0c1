//! A manifest has its missing copies made at once, and HEAD promises only what can be read.

use std::assert_matches;
use std::time::Duration;

use bytes::Bytes;
use metadata::command::{Command, SetNodeState};
use metadata::ids::{LogIndex, NodeId};
use metadata::managed::Managed;
use metadata::pattern::RepositoryPattern;
use metadata::placement::{Goal, PlacementTerms, set_lost_regions};
use metadata::profile::NodeProfile;
use metadata::resource;
use oci::{MediaType, RepositoryName};
use proto::resource::ManagedNode;

use super::fixture::*;
use crate::{HealOptions, RegistryError, RegistryOptions};

/// Nodes 1 and 2 in eu, 3 and 4 in us, 5 in asia; R = W = 2, and no repair.
fn cluster() -> Cluster {
    let options = RegistryOptions {
        heal: HealOptions {
            repair_interval: Duration::from_secs(86_400),
            ..HealOptions::default()
        },
        ..RegistryOptions::default()
    };
    let cluster = Cluster::with_options(5, 2, 2, options);
    for (node, region) in (1..).zip(["eu", "eu", "us", "us", "asia"]) {
        let profile = NodeProfile {
            region: region.to_owned(),
            feature_level: metadata::profile::FEATURE_LEVEL,
            ..NodeProfile::default()
        };
        cluster.log.register(NodeId(node), profile).unwrap();
    }
    cluster
}

fn set_down(cluster: &Cluster, nodes: &[u64], is_down: bool) {
    for node in nodes {
        let change = SetNodeState::down(NodeId(*node), is_down);
        cluster.log.apply(Command::SetNodeState(change)).unwrap();
    }
}

fn cut_off(cluster: &Cluster, nodes: &[u64]) {
    for node in nodes {
        (1..=5).for_each(|other| cluster.network.cut(NodeId(*node), NodeId(other)));
    }
}

/// A blob with both copies in eu, in a cluster that then wants a second region.
async fn blob_in_eu(cluster: &Cluster) -> Bytes {
    let blob = pattern(5 * SMALL_BYTES, 1);
    set_down(cluster, &[3, 4, 5], true);
    push(cluster.registry(1), &repository(), &blob)
        .await
        .unwrap();
    set_down(cluster, &[3, 4, 5], false);
    cluster.log.apply(Goal::Region.command().unwrap()).unwrap();
    assert_eq!(cluster.holders(&sha256(&blob)), [1, 2]);
    blob
}

async fn put_image(cluster: &Cluster, node: u64, blob: &Bytes) -> crate::Result<()> {
    let body = image(blob, &[], "");
    put(cluster.registry(node), &repository(), &by_tag("v1"), &body)
        .await
        .map(drop)
}

async fn is_reported(cluster: &Cluster, node: u64, blob: &Bytes) -> bool {
    match cluster
        .registry(node)
        .blob_info(&caller(), &repository(), &sha256(blob))
        .await
    {
        Ok(_) => true,
        Err(RegistryError::BlobUnknown(_)) => false,
        Err(error) => panic!("{error}"),
    }
}

#[tokio::test(start_paused = true)]
async fn the_put_and_not_the_head_makes_the_one_copy_that_is_lacking() {
    for node in [1, 5] {
        let cluster = cluster();
        let blob = blob_in_eu(&cluster).await;
        assert!(is_reported(&cluster, node, &blob).await);
        assert_eq!(cluster.holders(&sha256(&blob)), [1, 2]);
        put_image(&cluster, node, &blob).await.unwrap();
        assert_eq!(cluster.holders(&sha256(&blob)).len(), 3);
    }
}

#[tokio::test(start_paused = true)]
async fn another_node_makes_the_copy_when_one_is_full_or_cut_off() {
    let cluster = cluster();
    let blob = blob_in_eu(&cluster).await;
    cluster.network.cut(NodeId(3), NodeId(1));
    cluster.network.refuse_pushes(NodeId(4), true);
    put_image(&cluster, 1, &blob).await.unwrap();
    assert_eq!(cluster.holders(&sha256(&blob)), [1, 2, 5]);
}

#[tokio::test(start_paused = true)]
async fn a_manifest_waits_for_a_slow_copy_and_not_for_one_that_never_comes() {
    let cluster = cluster();
    let blob = blob_in_eu(&cluster).await;
    cut_off(&cluster, &[3, 4, 5]);
    let refused = put_image(&cluster, 1, &blob).await.unwrap_err();
    assert!(
        matches!(
            refused,
            RegistryError::TooFewCopies {
                reached: 2,
                wanted: 3
            }
        ),
        "{refused}"
    );

    let cluster = self::cluster();
    let blob = pattern(20 << 18, 2);
    set_down(&cluster, &[3, 4, 5], true);
    push(cluster.registry(1), &repository(), &blob)
        .await
        .unwrap();
    set_down(&cluster, &[2], true);
    set_down(&cluster, &[5], false);
    // Twenty chunks of four seconds each outlast the copies timeout.
    cluster
        .network
        .set_round_trip_us(NodeId(1), NodeId(5), 8_000_000);
    cut_off(&cluster, &[2]);
    put_image(&cluster, 1, &blob).await.unwrap();
    assert_eq!(cluster.holders(&sha256(&blob)), [1, 2, 5]);
}

#[tokio::test(start_paused = true)]
async fn a_blob_without_a_reachable_copy_is_absent_until_it_is_pushed_again() {
    let cluster = cluster();
    let blob = blob_in_eu(&cluster).await;
    cut_off(&cluster, &[1, 2]);
    assert!(
        !is_reported(&cluster, 3, &blob).await,
        "its holders are silent"
    );
    let (far, digest) = (cluster.registry(3), sha256(&blob));
    assert!(far.is_unreadable(&digest).await.unwrap() && !far.needs_repair(&digest).await.unwrap());
    cluster
        .log
        .apply(set_lost_regions(vec!["eu".to_owned()]).unwrap())
        .unwrap();
    let refused = put_image(&cluster, 3, &blob).await.unwrap_err();
    assert_matches!(refused, RegistryError::ContentUnavailable(_), "{refused}");
    let asked = cluster.network.fetches(NodeId(1));
    let pulled = read(cluster.registry(3), &repository(), &sha256(&blob)).await;
    assert_matches!(pulled, Err(RegistryError::ContentUnavailable(_)));
    assert_eq!(
        cluster.network.fetches(NodeId(1)),
        asked,
        "nobody waits for a lost holder"
    );
    push(cluster.registry(3), &repository(), &blob)
        .await
        .unwrap();
    put_image(&cluster, 3, &blob).await.unwrap();
    assert!(!far.is_unreadable(&digest).await.unwrap());
    assert_eq!(
        read(cluster.registry(4), &repository(), &sha256(&blob))
            .await
            .unwrap(),
        blob
    );
}

#[tokio::test(start_paused = true)]
async fn a_node_keeps_its_copies_through_a_drain_by_autopilot_but_not_by_an_operator() {
    let cluster = cluster();
    let blob = blob_in_eu(&cluster).await;
    put_image(&cluster, 1, &blob).await.unwrap();
    let drain = SetNodeState {
        node: NodeId(2),
        is_down: None,
        is_draining: Some(true),
    };
    cluster.log.apply(Command::SetNodeState(drain)).unwrap();
    for is_retired in [true, false] {
        let note = ManagedNode {
            is_retired,
            ..ManagedNode::default()
        };
        cluster
            .log
            .apply(resource::put::<Managed>("2", note, None).unwrap())
            .unwrap();
        cluster.registry(2).trim_surplus().await.unwrap();
        assert_eq!(cluster.holders(&sha256(&blob)).contains(&2), is_retired);
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_that_leaves_gets_its_copy_made_and_moves_no_tag() {
    let cluster = cluster();
    let blob = blob_in_eu(&cluster).await;
    (3..=5).for_each(|far| {
        cluster
            .network
            .set_round_trip_us(NodeId(1), NodeId(far), 1_000_000)
    });
    (3..=5).for_each(|far| {
        cluster
            .network
            .set_round_trip_us(NodeId(2), NodeId(far), 1_000_000)
    });
    let impatient = tokio::time::timeout(Duration::from_millis(700), put_image(&cluster, 1, &blob));
    assert!(impatient.await.is_err());
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(cluster.holders(&sha256(&blob)).len(), 3);
    let tagged = metadata::query::tag(&cluster.log.snapshot(), &repository(), &tag("v1"));
    assert_eq!(tagged.unwrap(), None);
}

#[tokio::test(start_paused = true)]
async fn no_copy_is_made_outside_the_regions_of_the_repositories_that_have_the_blob() {
    let cluster = cluster();
    let only_in = |name: &RepositoryName, region: &str| {
        let terms = PlacementTerms {
            regions: vec![region.to_owned()],
            ..PlacementTerms::default()
        };
        (RepositoryPattern::parse(name.as_str()).unwrap(), terms)
    };
    let (registry, blob) = (cluster.registry(1), pattern(100, 3));
    let rules = vec![
        only_in(&repository(), "eu"),
        only_in(&other_repository(), "us"),
    ];
    registry
        .set_placement_rules(LogIndex(0), rules, "")
        .await
        .unwrap();
    registry.recount_links().await.unwrap();
    push(registry, &repository(), &blob).await.unwrap();
    let (body, kind) = (
        image(&blob, &[], ""),
        MediaType::parse(oci::media_type::OCI_MANIFEST).unwrap(),
    );
    let promoted = [registry
        .prepare_manifest(&other_repository(), sha256(&body), &kind, body.clone())
        .unwrap()
        .put];
    assert!(registry.check_completable(&promoted).is_err());
    assert!(registry.complete_copies(&promoted).await.is_err());
    assert_eq!(cluster.holders(&sha256(&blob)), [1, 2]);
}

#[tokio::test(start_paused = true)]
async fn a_repair_that_a_manifest_overtakes_is_no_failure() {
    let cluster = cluster();
    let blob = blob_in_eu(&cluster).await;
    let (slow, network) = (cluster.registry(5), &cluster.network);
    (1..=2).for_each(|near| network.set_round_trip_us(NodeId(near), NodeId(5), 20_000_000));
    (3..=4).for_each(|other| network.refuse_copies(NodeId(other), true));
    slow.repair_round().await.unwrap();
    tokio::time::sleep(Duration::from_secs(10)).await;
    let overtake = async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(slow.transfers(), 1);
        (3..=5).for_each(|node| network.refuse_copies(NodeId(node), node == 5));
        put_image(&cluster, 1, &blob).await.unwrap();
    };
    let (repaired, ()) = tokio::join!(slow.repair_round(), overtake);
    assert_eq!((repaired, slow.transfers()), (Ok(()), 1));
}

#[tokio::test(start_paused = true)]
async fn a_copy_that_fails_at_its_end_again_and_again_is_no_progress() {
    let cluster = cluster();
    let blob = pattern(4 << 18, 4);
    set_down(&cluster, &[3, 4, 5], true);
    push(cluster.registry(1), &repository(), &blob)
        .await
        .unwrap();
    set_down(&cluster, &[2], true);
    set_down(&cluster, &[5], false);
    cut_off(&cluster, &[2]);
    cluster
        .network
        .set_round_trip_us(NodeId(1), NodeId(5), 2_000_000);
    cluster.network.falsify_fetches(NodeId(1), true);
    let refused = tokio::time::timeout(PATIENCE, put_image(&cluster, 1, &blob)).await;
    assert_matches!(refused, Ok(Err(RegistryError::TooFewCopies { .. })));
}

#[tokio::test(start_paused = true)]
async fn backups_and_exports_ask_silent_and_lost_holders_last() {
    let cluster = cluster();
    let blob = blob_in_eu(&cluster).await;
    put_image(&cluster, 1, &blob).await.unwrap();
    let digests = [sha256(&blob)];
    let far = cluster.holders(&digests[0])[2];
    let order = async || {
        let (located, _) = cluster.registry(far).locate_blobs(&digests).await.unwrap();
        Vec::from_iter(located[0].holders.iter().map(|node| node.0))
    };
    cut_off(&cluster, &[1]);
    assert_eq!(order().await, [2, far, 1]);
    let lost = set_lost_regions(vec!["eu".to_owned()]).unwrap();
    cluster.log.apply(lost).unwrap();
    assert_eq!(order().await, [far, 1, 2]);
}
