//! Work that keeps failing shows in its job, and so in `health`.

use std::sync::Arc;
use std::time::Duration;

use metadata::command::{Command, SetNodeState};
use metadata::ids::NodeId;
use metadata::log::LogError;
use metadata::memory::MemoryLog;
use runtime::JobStatus;
use storage::blob::MemoryBlobs;
use tokio::time::sleep;

use super::fixture::*;
use super::gc::{HOUR_MS, at_once, delete_manifest, run};
use crate::RegistryOptions;

/// Longer than a job's tolerance.
const LONG: Duration = Duration::from_secs(120);

fn job(cluster: &Cluster, node: usize, name: &str) -> JobStatus {
    let mut jobs = cluster.nodes[node - 1].shutdown.jobs().list();
    jobs.retain(|job| job.name == name);
    jobs.remove(0)
}

#[tokio::test(start_paused = true)]
async fn collection_that_keeps_failing_fails_its_job_until_it_works() {
    let mut cluster = Cluster::memory(0, 1, 1);
    cluster.log = MemoryLog::with_nodes(&[NodeId(1)], 1, 1).unwrap();
    cluster.collects_automatically = true;
    cluster.start(NodeId(1), Arc::new(MemoryBlobs::new()));
    let body = push_image(cluster.registry(1), &repository(), "v1", 1).await;
    delete_manifest(&cluster, &body).await;
    cluster.log.advance_ms(24 * HOUR_MS).unwrap();
    cluster.log.set_failure(Some(LogError::Lagging));
    sleep(LONG).await;
    assert!(job(&cluster, 1, "gc").is_failing);
    cluster.log.set_failure(None);
    sleep(LONG).await;
    assert_eq!(job(&cluster, 1, "gc").failures, 0);
}

#[tokio::test(start_paused = true)]
async fn a_repair_that_keeps_failing_fails_its_job_although_most_rounds_skip_it() {
    let cluster = Cluster::memory(2, 2, 1);
    let set_down = |is_down| {
        let change = SetNodeState::down(NodeId(2), is_down);
        cluster.log.apply(Command::SetNodeState(change)).unwrap();
    };
    set_down(true);
    push_image(cluster.registry(1), &repository(), "v1", 1).await;
    set_down(false);
    cluster.log.set_failure(Some(LogError::Lagging));
    sleep(10 * LONG).await;
    assert!(job(&cluster, 2, "repair").is_failing);
    cluster.log.set_failure(None);
    sleep(Duration::from_secs(60)).await;
    assert_eq!(job(&cluster, 2, "repair").failures, 0);
}

#[tokio::test(start_paused = true)]
async fn rebalancing_sleeps_until_it_is_requested() {
    let cluster = Cluster::single();
    sleep(LONG).await;
    let registry = cluster.registry(1);
    registry.set_rebalancing(true).await.unwrap();
    sleep(Duration::from_millis(1)).await;
    assert!(!registry.rebalance_status().await.unwrap().is_running);
}

#[tokio::test]
async fn a_repair_that_the_own_disk_refuses_names_the_cause() {
    let mut options = RegistryOptions::default();
    options.heal.repair_interval = Duration::from_millis(20);
    let cluster = Cluster::on_disk_with(2, 2, 1, options);
    let change = |is_down| Command::SetNodeState(SetNodeState::down(NodeId(2), is_down));
    cluster.log.apply(change(true)).unwrap();
    push(cluster.registry(1), &repository(), &pattern(300_000, 1))
        .await
        .unwrap();
    let first = cluster.root().join("1");
    let file = cluster.blob_files(NodeId(1)).remove(0);
    let blocked = cluster
        .root()
        .join("2")
        .join(file.strip_prefix(first).unwrap());
    let directory = blocked.parent().unwrap();
    drop(std::fs::remove_dir(directory));
    std::fs::create_dir_all(directory.parent().unwrap()).unwrap();
    std::fs::write(directory, "").unwrap();
    cluster.log.apply(change(false)).unwrap();
    eventually("the repair fails", || async {
        job(&cluster, 2, "repair").failures > 0
    })
    .await;
    let (_, error) = job(&cluster, 2, "repair").last_error.unwrap();
    assert!(error.contains("Not a directory"), "{error}");
}

#[tokio::test]
async fn the_sweep_fails_until_it_has_removed_the_file() {
    let cluster = Cluster::on_disk_with(1, 1, 1, at_once());
    push(cluster.registry(1), &repository(), &pattern(300_000, 1))
        .await
        .unwrap();
    let trash = cluster.root().join("1/blobs/trash");
    let aside = trash.with_extension("aside");
    std::fs::rename(&trash, &aside).unwrap();
    std::fs::write(&trash, "").unwrap();
    run(&cluster).await;
    eventually("it keeps failing", || async {
        job(&cluster, 1, "gc-sweep").failures > 20
    })
    .await;
    assert_eq!(cluster.blob_files(NodeId(1)).len(), 1);
    let again = cluster.registry(1).free_space().await.unwrap_err();
    assert!(again.to_string().contains("rename"), "{again}");
    std::fs::remove_file(&trash).unwrap();
    std::fs::rename(&aside, &trash).unwrap();
    let is_swept = || async {
        cluster.blob_files(NodeId(1)).is_empty() && job(&cluster, 1, "gc-sweep").failures == 0
    };
    eventually("the file goes", is_swept).await;
}

#[tokio::test(start_paused = true)]
async fn the_leader_reports_the_size_of_the_missing_copies_until_they_are_made() {
    let cluster = Cluster::memory(2, 2, 1);
    let set_down = |is_down| {
        let change = SetNodeState::down(NodeId(2), is_down);
        cluster.log.apply(Command::SetNodeState(change)).unwrap();
    };
    let left_bytes = async |node| {
        let backlog = cluster
            .registry(node)
            .repair_status()
            .await
            .unwrap()
            .backlog;
        backlog.map(|backlog| backlog.left_bytes)
    };
    set_down(true);
    push_image(cluster.registry(1), &repository(), "v1", 1).await;
    set_down(false);
    cluster.log.set_failure(Some(LogError::Lagging));
    sleep(LONG).await;
    let stats = metadata::query::stats(&cluster.log.snapshot()).unwrap();
    assert_eq!(left_bytes(1).await, Some(stats.blob_bytes));
    assert_eq!(left_bytes(2).await, None);
    cluster.log.set_failure(None);
    sleep(LONG).await;
    assert_eq!(left_bytes(1).await, None);
}

#[tokio::test(start_paused = true)]
async fn blobs_that_are_collected_during_rebalancing_do_not_count_as_failures() {
    let cluster = Cluster::with_options(3, 2, 2, at_once());
    let set_down = |is_down| {
        let change = SetNodeState::down(NodeId(3), is_down);
        cluster.log.apply(Command::SetNodeState(change)).unwrap();
    };
    set_down(true);
    let mut manifests = Vec::new();
    for seed in 0..10 {
        let tag = format!("v{seed}");
        manifests.push(push_image(cluster.registry(1), &repository(), &tag, seed).await);
    }
    set_down(false);
    let status = async || cluster.registry(3).rebalance_status().await.unwrap();
    for source in [1, 2].map(NodeId) {
        let network = &cluster.network;
        network.set_round_trip_us(source, NodeId(3), 2_000_000);
    }
    cluster.registry(3).set_rebalancing(true).await.unwrap();
    sleep(Duration::from_millis(10)).await;
    assert!(status().await.backlog.is_some());
    for manifest in &manifests {
        delete_manifest(&cluster, manifest).await;
    }
    assert_eq!(run(&cluster).await.deleted_blobs, 20);
    sleep(LONG).await;
    let ended = status().await;
    assert!(!ended.is_running);
    assert_eq!((ended.counts.failed, ended.backlog), (0, None));
}

#[tokio::test(start_paused = true)]
async fn a_slow_scrub_shows_each_blob_that_it_has_read() {
    let mut options = RegistryOptions::default();
    options.heal.scrub_bytes_per_second = 64 << 10;
    let cluster = Cluster::with_options(1, 1, 1, options);
    let registry = cluster.registry(1);
    for seed in 0..10 {
        let blob = pattern(3000, seed);
        push(registry, &repository(), &blob).await.unwrap();
    }
    registry.start_scrub();
    sleep(Duration::from_secs(5)).await;
    let progress = registry.scrub_status().await.unwrap().progress.unwrap();
    assert_eq!((progress.pass, progress.ended_at_ms), (1, 0));
    assert!((1..10).contains(&progress.blobs), "{progress:?}");
}
