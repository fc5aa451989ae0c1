//! Maintenance mode, on nodes that lag or forward their writes.

use std::assert_matches;
use std::sync::Arc;

use metadata::command::{Command, Precondition, RaiseFeatureLevel};
use metadata::feature_level::MAINTENANCE_LEVEL;
use metadata::ids::NodeId;
use metadata::maintenance::{Maintenance, MaintenanceMode};
use metadata::pattern::RepositoryPattern;
use metadata::placement::PlacementTerms;
use metadata::profile::NodeProfile;
use metadata::resource::{self, SINGLETON};
use storage::blob::MemoryBlobs;

use super::fixture::*;
use super::lagging::LaggingLog;
use crate::RegistryError;

/// Returns a cluster at the level of maintenance mode, with one node in each region.
fn cluster_in(regions: &[&str]) -> Cluster {
    let (cluster, level) = (
        Cluster::memory(regions.len() as u64, 1, 1),
        MAINTENANCE_LEVEL,
    );
    for (id, region) in (1..).zip(regions) {
        let profile = NodeProfile {
            feature_level: level,
            region: (*region).to_owned(),
            ..NodeProfile::default()
        };
        cluster.log.register(NodeId(id), profile).unwrap();
    }
    let raise = Command::RaiseFeatureLevel(RaiseFeatureLevel { level });
    cluster.log.apply(raise).unwrap();
    cluster
}

fn start_maintenance(cluster: &Cluster) {
    let message = "back at noon".to_owned();
    let start = resource::put::<Maintenance>(SINGLETON, MaintenanceMode { message }, None);
    cluster.log.apply(start.unwrap()).unwrap();
}

#[tokio::test]
async fn the_cluster_stores_its_own_blobs_in_another_region_during_maintenance() {
    let cluster = cluster_in(&["eu", "us"]);
    let (far, name, blob) = (cluster.registry(2), repository(), pattern(100, 1));
    let terms = PlacementTerms {
        regions: vec!["eu".to_owned()],
        ..PlacementTerms::default()
    };
    let rules = vec![(RepositoryPattern::parse("*").unwrap(), terms)];
    let revision = far.placement_status().await.unwrap().0.rules.revision;
    far.set_placement_rules(revision, rules, "").await.unwrap();
    start_maintenance(&cluster);
    assert_matches!(
        push(far, &name, &blob).await,
        Err(RegistryError::Maintenance(_))
    );
    let (caller, digest) = (caller(), sha256(&blob));
    far.fill_blob(&caller, &name, &digest, chunk(&blob))
        .await
        .unwrap();
    assert_eq!(cluster.holders(&digest), [1]);
}

#[tokio::test]
async fn a_node_that_lags_changes_no_tag_during_maintenance() {
    let cluster = cluster_in(&["eu"]);
    let manifest = push_image(cluster.registry(1), &repository(), "v1", 1).await;
    let log = LaggingLog::new(cluster.log.on_node(NodeId(2)));
    let node = cluster.assemble(NodeId(2), log.clone(), Arc::new(MemoryBlobs::new()));
    let before = cluster.log.snapshot();
    start_maintenance(&cluster);

    log.freeze_at(before.clone());
    let pushed = put(&node.registry, &repository(), &by_tag("v2"), &manifest).await;
    assert_matches!(pushed, Err(RegistryError::Maintenance(text)) if text.ends_with(": back at noon"));
    log.freeze_at(before);
    let (caller, name, v1) = (caller(), repository(), tag("v1"));
    let deleted = node
        .registry
        .delete_tag(&caller, &name, &v1, Precondition::None);
    assert_matches!(deleted.await, Err(RegistryError::Maintenance(_)));

    let end = resource::delete::<Maintenance>(SINGLETON, None);
    cluster.log.apply(end).unwrap();
    let pushed = put(&node.registry, &name, &by_tag("v2"), &manifest).await;
    assert_matches!(pushed, Ok(_));
}
