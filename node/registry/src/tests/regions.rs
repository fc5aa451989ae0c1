//! Blobs of a repository stay in its regions, also on their way.

use std::assert_matches;
use std::time::Duration;

use metadata::ids::{LogIndex, NodeId, RuleId};
use metadata::pattern::RepositoryPattern;
use metadata::placement::PlacementTerms;
use metadata::profile::NodeProfile;

use super::fixture::*;
use crate::placement::PlacementError;
use crate::{HealOptions, RegistryOptions};

/// Nodes 1 to 3 in eu, 4 and 5 in us; R = 3, W = 2.
fn cluster() -> Cluster {
    let options = RegistryOptions {
        heal: HealOptions {
            repair_interval: Duration::from_millis(50),
            check_interval: Duration::from_secs(3600),
            ..HealOptions::default()
        },
        ..RegistryOptions::default()
    };
    let cluster = Cluster::on_disk_with(5, 3, 2, options);
    for node in 1..=5 {
        let region = if node <= 3 { "eu" } else { "us" };
        let profile = NodeProfile {
            region: region.to_owned(),
            ..NodeProfile::default()
        };
        cluster.log.register(NodeId(node), profile).unwrap();
    }
    cluster
}

/// Everything only in this region, with so many copies.
fn only_in(region: &str, copies: u32) -> Vec<(RepositoryPattern, PlacementTerms)> {
    let terms = PlacementTerms {
        regions: vec![region.to_owned()],
        copies,
        ..PlacementTerms::default()
    };
    vec![(RepositoryPattern::parse("*").unwrap(), terms)]
}

async fn set(cluster: &Cluster, region: &str, copies: u32) {
    let registry = cluster.registry(1);
    let revision = registry.placement_status().await.unwrap().0.rules.revision;
    let rules = only_in(region, copies);
    let set = registry.set_placement_rules(revision, rules, "").await;
    set.unwrap();
}

#[tokio::test]
async fn what_is_pushed_and_pulled_elsewhere_is_written_inside_only() {
    let cluster = cluster();
    set(&cluster, "eu", 0).await;
    let far = cluster.registry(4);
    for (seed, size) in [(1, 5 * SMALL_BYTES), (2, 100)] {
        // In one request, then by a session that node 4 opens and others own.
        let blob = pattern(size, seed);
        push(far, &repository(), &blob).await.unwrap();
        let state = far.start_upload(&caller(), &repository()).await.unwrap();
        let other = pattern(size, seed + 10);
        let (id, digest) = (state.value.id, sha256(&other));
        far.finish_upload(&caller(), &repository(), &id, &digest, chunk(&other))
            .await
            .unwrap();
        for blob in [blob, other] {
            let digest = sha256(&blob);
            for node in 1..=5 {
                let got = read(cluster.registry(node), &repository(), &digest).await;
                assert_eq!(got.unwrap(), blob);
            }
            assert!(cluster.holders(&digest).iter().all(|node| *node <= 3));
        }
    }
    for node in &cluster.nodes[3..] {
        assert_eq!(cluster.blob_files(node.id).len(), 0);
        assert!(node.blobs.staged_names().await.unwrap().is_empty());
    }
}

#[tokio::test]
async fn blobs_move_when_their_rule_changes() {
    let cluster = cluster();
    let blob = pattern(5 * SMALL_BYTES, 3);
    let digest = sha256(&blob);
    push(cluster.registry(1), &repository(), &blob)
        .await
        .unwrap();
    set(&cluster, "us", 2).await;
    eventually("both copies are in us", || async {
        cluster.holders(&digest) == [4, 5]
    })
    .await;
    let explained = cluster.registry(1).explain_blob_placement(&digest).await;
    let explained = explained.unwrap().unwrap();
    assert_eq!(explained.placed.links, [(repository(), RuleId(1))]);
    assert_eq!(explained.makers, []);
    let name = repository();
    let found = cluster.registry(2).explain_repository_placement(&name);
    let (placed, _) = found.await.unwrap().unwrap();
    assert_eq!((placed.held.blobs, placed.outside_copies), (1, 0));
    let got = read(cluster.registry(1), &repository(), &digest).await;
    assert_eq!(got.unwrap(), blob);
}

#[tokio::test]
async fn a_rule_that_no_push_could_satisfy_is_refused() {
    let cluster = cluster();
    let registry = cluster.registry(1);
    for (region, copies) in [("mars", 0), ("us", 3)] {
        let rules = only_in(region, copies);
        let refused = registry.set_placement_rules(LogIndex(0), rules, "").await;
        assert_matches!(refused.unwrap_err(), PlacementError::Unsatisfiable { .. });
    }
    let blob = pattern(100, 4);
    push(registry, &repository(), &blob).await.unwrap();
    let rehearsal = registry.rehearse_placement_rules(LogIndex(0), only_in("us", 2));
    let status = rehearsal.await.unwrap();
    let counted = status.by_rule[&RuleId(1)];
    assert_eq!(counted.held.blobs, 1);
    let holders = cluster.holders(&sha256(&blob));
    let elsewhere = holders.iter().filter(|node| **node <= 3).count() as u64;
    assert!(counted.misplaced_copies <= elsewhere && counted.misplaced_copies > 0);
    let rules = registry.placement_status().await.unwrap().0.rules;
    assert_eq!(rules.rules, [], "nothing was changed");
}

#[tokio::test]
async fn a_node_that_rejoins_has_its_blobs_counted_before_any_is_swept_or_fetched() {
    let mut cluster = cluster();
    set(&cluster, "us", 2).await;
    let blobs = cluster.open_directory(NodeId(6));
    let [kept, damaged, deleted] = [1, 2, 3].map(|seed| pattern(2 << 20, seed));
    let keep = async |blob: &bytes::Bytes| {
        let mut staged = blobs.stage("kept").await.unwrap();
        staged.append(blob.clone()).await.unwrap();
        blobs
            .commit(staged, &sha256(blob), metadata::ids::TicketId::NEVER_OPEN)
            .await
            .map_err(|(error, _)| error)
            .unwrap();
    };
    keep(&damaged).await;
    cluster.damage_files(NodeId(6));
    keep(&kept).await;
    keep(&deleted).await;
    for blob in [&kept, &damaged] {
        push(cluster.registry(4), &repository(), blob)
            .await
            .unwrap();
    }
    blobs.save_awaits_offer(true).await.unwrap();
    cluster.start(NodeId(6), blobs.clone());
    let registry = cluster.registry(6);
    for blob in [&kept, &deleted] {
        registry.unlink(&sha256(blob)).await;
    }
    assert_eq!(
        cluster.blob_files(NodeId(6)).len(),
        3,
        "nothing goes before it is registered"
    );

    let profile = NodeProfile {
        region: "us".to_owned(),
        ..NodeProfile::default()
    };
    cluster.log.register(NodeId(6), profile).unwrap();
    eventually("it has offered them", async || {
        !registry.awaits_offer().await
    })
    .await;
    assert_eq!(
        [&kept, &damaged].map(|blob| cluster.holders(&sha256(blob))),
        [vec![4, 5, 6], vec![4, 5]]
    );
    registry.unlink(&sha256(&deleted)).await;
    assert_eq!(
        (cluster.blob_files(NodeId(6)).len(), registry.transfers()),
        (1, 0)
    );
}

#[tokio::test]
async fn a_cached_blob_becomes_a_copy_when_no_other_is_left() {
    let mut cluster = cluster();
    cluster.cache_max_bytes = 1 << 30;
    // A holder caches only while a tenth of its disk is free, so the test must not use the machine's disk.
    let blobs = std::sync::Arc::new(storage::blob::MemoryBlobs::new());
    let profile = NodeProfile {
        region: "asia".to_owned(),
        ..NodeProfile::default()
    };
    cluster.log.register(NodeId(6), profile).unwrap();
    cluster.start(NodeId(6), blobs);
    let mut rules = only_in("us", 1);
    rules[0].1.regions.clear();
    cluster
        .registry(1)
        .set_placement_rules(LogIndex(0), rules, "")
        .await
        .unwrap();
    let (far, pushed) = (
        cluster.registry(6),
        [1, 2, 3, 4].map(|seed| pattern(5 * SMALL_BYTES, seed)),
    );
    for blob in &pushed {
        push(cluster.registry(4), &repository(), blob)
            .await
            .unwrap();
        read(far, &repository(), &sha256(blob)).await.unwrap();
        eventually("it is cached", async || {
            far.replication.cache().contains(&sha256(blob))
        })
        .await;
    }
    (1..=6).for_each(|node| cluster.network.cut(NodeId(node), NodeId(4)));
    let down = metadata::command::SetNodeState::down(NodeId(4), true);
    cluster
        .log
        .apply(metadata::command::Command::SetNodeState(down))
        .unwrap();
    far.repair_round().await.unwrap();
    assert!(
        pushed
            .iter()
            .all(|blob| cluster.holders(&sha256(blob)).contains(&6))
    );
}
