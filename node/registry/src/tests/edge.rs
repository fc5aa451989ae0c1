//! Nodes that do not hold: an edge, which keeps what passes through it, and a witness, which keeps nothing.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use metadata::ids::{LogIndex, NodeId};
use metadata::placement::PlacementTerms;
use metadata::profile::{BlobDuty, NodeProfile};
use oci::Digest;
use storage::blob::MemoryBlobs;

use super::fixture::*;
use crate::gc::RepositoryPattern;
use crate::{GcOptions, HealOptions, PrefetchOptions, RegistryOptions, WarmState};

const LAST: NodeId = NodeId(3);

/// Two nodes that hold blobs, and a third one that does something else.
fn cluster(duty: BlobDuty, prefetch: &[&str]) -> Cluster {
    let patterns = prefetch.iter().map(|text| RepositoryPattern::parse(text));
    let options = RegistryOptions {
        prefetch: PrefetchOptions {
            repositories: patterns.map(Option::unwrap).collect(),
            ..PrefetchOptions::default()
        },
        ..RegistryOptions::default()
    };
    cluster_with(duty, options)
}

fn cluster_with(duty: BlobDuty, options: RegistryOptions) -> Cluster {
    let mut cluster = Cluster::on_disk_with(2, 2, 2, options);
    let profile = NodeProfile {
        blobs: duty,
        ..NodeProfile::default()
    };
    cluster.log.register(LAST, profile).unwrap();
    cluster.cache_max_bytes = if duty == BlobDuty::Cache { 1 << 20 } else { 0 };
    let blobs = cluster.open_directory(LAST);
    cluster.start(LAST, blobs);
    cluster
}

async fn is_here(cluster: &Cluster, digest: &Digest) -> bool {
    let blobs = &cluster.nodes[2].blobs;
    blobs.stat(digest).await.unwrap().is_some()
}

async fn pushed(cluster: &Cluster, through: u64, seed: u64) -> (Bytes, Digest) {
    let blob = pattern(5 * SMALL_BYTES, seed);
    let pushed = push(cluster.registry(through), &repository(), &blob).await;
    pushed.unwrap();
    (blob.clone(), sha256(&blob))
}

#[tokio::test]
async fn an_edge_keeps_what_is_pulled_and_pushed_through_it() {
    let cluster = cluster(BlobDuty::Cache, &[]);
    let edge = cluster.registry(3);
    let (pulled, first) = pushed(&cluster, 1, 1).await;
    assert_eq!(read(edge, &repository(), &first).await.unwrap(), pulled);
    eventually("it is kept", || is_here(&cluster, &first)).await;
    let (sent, second) = pushed(&cluster, 3, 2).await;
    assert!(is_here(&cluster, &second).await, "it passed through here");
    assert_eq!(cluster.holders(&second), [1, 2], "others have it");
    for (blob, digest) in [(pulled, first), (sent, second)] {
        assert_eq!(read(edge, &repository(), &digest).await.unwrap(), blob);
        assert_eq!(cluster.holders(&digest), [1, 2]);
    }
    let status = edge.cache_status().unwrap();
    assert_eq!((status.blobs, status.hits, status.misses), (2, 2, 1));
    assert_eq!(edge.transfers(), 1);
    // The comparison with the state finds copies that do not count, and leaves them.
    edge.check_copies().await.unwrap();
    assert!(is_here(&cluster, &first).await && is_here(&cluster, &second).await);
}

#[tokio::test]
async fn a_full_edge_gives_up_cached_blobs_for_pushes() {
    let mut cluster = Cluster::memory(2, 2, 2);
    let profile = NodeProfile {
        blobs: BlobDuty::Cache,
        ..NodeProfile::default()
    };
    cluster.log.register(LAST, profile).unwrap();
    cluster.cache_max_bytes = 1 << 20;
    let blobs = MemoryBlobs::new();
    cluster.start(LAST, Arc::new(blobs.clone()));
    let (config, first) = pushed(&cluster, 3, 10).await;
    assert!(is_here(&cluster, &first).await);
    // With one blob on it the disk is full: something else has grown.
    blobs.limit(40_000, 30_000);
    let (_, second) = pushed(&cluster, 3, 11).await;
    assert!(!is_here(&cluster, &first).await && is_here(&cluster, &second).await);
    let manifest = image(&config, &[], "");
    let taken = put(cluster.registry(3), &repository(), &by_tag("v1"), &manifest).await;
    taken.unwrap();
    assert!(!is_here(&cluster, &second).await);
}

#[tokio::test]
async fn an_edge_replaces_what_rots() {
    let cluster = cluster(BlobDuty::Cache, &[]);
    let edge = cluster.registry(3);
    let (blob, small) = (pattern(6 * 256 * 1024, 3), pattern(900 * 1024, 3));
    for body in [&blob, &small] {
        push(cluster.registry(1), &repository(), body)
            .await
            .unwrap();
        let got = read(edge, &repository(), &sha256(body)).await.unwrap();
        assert_eq!(got, *body);
    }
    let digest = sha256(&small);
    eventually("it is kept", || is_here(&cluster, &digest)).await;
    assert!(!is_here(&cluster, &sha256(&blob)).await, "too large");
    let [path] = &cluster.blob_files(LAST)[..] else {
        panic!("one file");
    };
    let mut bytes = std::fs::read(path).unwrap();
    bytes[500_000] ^= 1;
    std::fs::write(path, &bytes).unwrap();
    let got = read(edge, &repository(), &digest).await.unwrap();
    assert_eq!(got, small, "no wrong byte");
    eventually("it is whole again", || async {
        std::fs::read(path).is_ok_and(|bytes| bytes == small)
    })
    .await;
    assert_eq!(cluster.holders(&digest), [1, 2]);
}

#[tokio::test]
async fn an_edge_drops_what_new_rules_keep_out_of_its_region() {
    // Walks that the clock begins are an hour apart.
    let options = RegistryOptions {
        gc: GcOptions {
            interval: Duration::from_millis(10),
            ..GcOptions::default()
        },
        heal: HealOptions {
            repair_interval: Duration::from_millis(50),
            ..HealOptions::default()
        },
        ..RegistryOptions::default()
    };
    let cluster = cluster_with(BlobDuty::Cache, options);
    let (registry, edge) = (cluster.registry(1), cluster.registry(3));
    for holder in [1, 2] {
        let profile = NodeProfile {
            region: "eu".to_owned(),
            ..NodeProfile::default()
        };
        cluster.log.register(NodeId(holder), profile).unwrap();
    }
    let [bound, free] = [8, 9].map(|seed| pattern(5 * SMALL_BYTES, seed));
    let [bound_digest, free_digest] = [&bound, &free].map(|blob| sha256(blob));
    for (name, blob, digest) in [
        (repository(), &bound, &bound_digest),
        (other_repository(), &free, &free_digest),
    ] {
        push(registry, &name, blob).await.unwrap();
        assert_eq!(read(edge, &name, digest).await.unwrap(), *blob);
        eventually("it is kept", || is_here(&cluster, digest)).await;
    }
    let only_in_eu = PlacementTerms {
        regions: vec!["eu".to_owned()],
        ..PlacementTerms::default()
    };
    let rules = vec![(RepositoryPattern::parse("team/app").unwrap(), only_in_eu)];
    let set = registry.set_placement_rules(LogIndex(0), rules, "").await;
    set.unwrap();
    eventually("it is dropped", || async {
        !is_here(&cluster, &bound_digest).await
    })
    .await;
    let passed_on = read(edge, &repository(), &bound_digest).await;
    assert_eq!(passed_on.unwrap(), bound);
    assert!(!is_here(&cluster, &bound_digest).await);
    assert!(is_here(&cluster, &free_digest).await, "no rule is about it");
}

#[tokio::test]
async fn an_edge_fetches_the_images_of_chosen_repositories_before_they_are_asked_for() {
    let cluster = cluster(BlobDuty::Cache, &["team/app"]);
    let (config, layer) = (pattern(100, 4), pattern(5 * SMALL_BYTES, 5));
    let other_layer = pattern(5 * SMALL_BYTES, 6);
    let registry = cluster.registry(1);
    // It follows from the first look on.
    eventually("it looked", || async {
        let note = cluster.nodes[2].blobs.note("prefetch").await;
        note.unwrap().is_some()
    })
    .await;
    for (name, layer) in [(other_repository(), &other_layer), (repository(), &layer)] {
        for blob in [&config, layer] {
            push(registry, &name, blob).await.unwrap();
        }
        let manifest = image(&config, &[layer], "");
        let by_digest = oci::Reference::Digest(sha256(&manifest));
        put(registry, &name, &by_digest, &manifest).await.unwrap();
        let index = index(&[&manifest], "");
        put(registry, &name, &by_tag("v1"), &index).await.unwrap();
    }
    for digest in [sha256(&config), sha256(&layer)] {
        eventually("it is here", || is_here(&cluster, &digest)).await;
    }
    assert!(!is_here(&cluster, &sha256(&other_layer)).await);
    assert_eq!(cluster.registry(3).cache_status().unwrap().misses, 0);
}

#[tokio::test]
async fn a_witness_serves_and_keeps_nothing() {
    let cluster = cluster(BlobDuty::None, &[]);
    let witness = cluster.registry(3);
    let (sent, digest) = pushed(&cluster, 3, 7).await;
    assert!(!is_here(&cluster, &digest).await);
    assert_eq!(cluster.holders(&digest), [1, 2]);
    assert_eq!(read(witness, &repository(), &digest).await.unwrap(), sent);
    let range = read_range(witness, &repository(), &digest, 5_000, 9_000).await;
    assert_eq!(range.unwrap(), sent.slice(5_000..9_000));
    assert!(!is_here(&cluster, &digest).await);
    assert_eq!(cluster.blob_files(LAST), Vec::<std::path::PathBuf>::new());
    let staged = cluster.nodes[2].blobs.staged_names().await.unwrap();
    assert_eq!(staged, [""; 0]);
}

/// Pushes an image with one layer of this size, and returns the digests of both.
async fn tagged(cluster: &Cluster, tag: &str, size: usize) -> (Digest, Digest) {
    let (registry, layer) = (cluster.registry(1), pattern(size, size as u64));
    push(registry, &repository(), &layer).await.unwrap();
    let manifest = image(&layer, &[], "");
    put(registry, &repository(), &by_tag(tag), &manifest)
        .await
        .unwrap();
    (sha256(&manifest), sha256(&layer))
}

#[tokio::test]
async fn a_new_edge_prefetches_the_newest_tags_that_fit() {
    let mut cluster = cluster(BlobDuty::Cache, &[]);
    let (_, old) = tagged(&cluster, "a", 400_001).await;
    let newer = [
        tagged(&cluster, "c", 400_002).await,
        tagged(&cluster, "b", 400_003).await,
    ];
    cluster.options.prefetch.repositories = vec![RepositoryPattern::parse("*").unwrap()];
    cluster.start(LAST, Arc::new(MemoryBlobs::new()));
    for (_, layer) in newer {
        eventually("it is here", || is_here(&cluster, &layer)).await;
    }
    assert!(!is_here(&cluster, &old).await);
}

#[tokio::test]
async fn warming_outlasts_a_cut_link_and_names_what_cannot_succeed() {
    let cluster = cluster(BlobDuty::Cache, &[]);
    let warm = async |digest| {
        cluster
            .registry(3)
            .warm(
                &caller(),
                &cluster.registry(3).edge_image(repository(), digest),
            )
            .await
            .unwrap()
    };
    assert_eq!(
        warm(tagged(&cluster, "large", 2 << 20).await.0).await.state,
        WarmState::TooLarge
    );
    assert_eq!(warm(sha256(b"deleted")).await.state, WarmState::Incomplete);
    let (image, layer) = tagged(&cluster, "v1", 50_000).await;
    let (_, signature) = tagged(&cluster, oci::Tag::attached(&image, "sig").as_str(), 300).await;
    for holder in [1, 2] {
        cluster.network.cut(LAST, NodeId(holder));
    }
    eventually("it says why", || async {
        warm(image).await.error.is_some()
    })
    .await;
    assert!(
        cluster.nodes[2]
            .shutdown
            .jobs()
            .list()
            .iter()
            .any(|job| job.name.starts_with("warm:") && job.failures > 0)
    );
    cluster.network.heal(LAST, NodeId(2));
    eventually("it is ready", || async {
        warm(image).await.state == WarmState::Ready
    })
    .await;
    assert!(is_here(&cluster, &layer).await && is_here(&cluster, &signature).await);
    std::fs::remove_file(&cluster.blob_files(LAST)[0]).unwrap();
    eventually("it is ready again", || async {
        warm(image).await.state == WarmState::Ready
    })
    .await;
    assert_eq!(cluster.blob_files(LAST).len(), 1);
}

#[tokio::test]
async fn warming_replaces_a_corrupt_blob() {
    let cluster = cluster(BlobDuty::Cache, &[]);
    let (edge, (image, layer)) = (cluster.registry(3), tagged(&cluster, "v1", 50_000).await);
    let image = edge.edge_image(repository(), image);
    let is_ready =
        || async { edge.warm(&caller(), &image).await.unwrap().state == WarmState::Ready };
    eventually("it is ready", is_ready).await;
    let path = &cluster.blob_files(LAST)[0];
    std::fs::write(path, vec![0; 50_000]).unwrap();
    edge.verify_cached(&caller(), &image).await.unwrap();
    eventually("it is ready again", is_ready).await;
    assert_eq!(sha256(&std::fs::read(path).unwrap()), layer);
}
