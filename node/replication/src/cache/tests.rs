use std::sync::Arc;

use bytes::Bytes;
use metadata::command::Command;
use metadata::key;
use metadata::profile::NodeProfile;

use super::*;
use crate::ReplicationOptions;
use crate::fetch::FetchReader;
use crate::testing::{Cluster, ONE, THREE, TWO, eventually, noise, stop};

const MIB: usize = 1 << 20;

/// Nodes 2 and 3 hold all blobs; node 1 does what is said.
fn cluster(duty: BlobDuty, cache_max_bytes: usize) -> Cluster {
    let options = ReplicationOptions {
        cache_max_bytes: cache_max_bytes as u64,
        ..ReplicationOptions::default()
    };
    let cluster = Cluster::with_options(3, 2, 2, options);
    let profile = NodeProfile {
        blobs: duty,
        ..NodeProfile::default()
    };
    cluster.log.register(ONE, profile).unwrap();
    cluster
}

async fn put(cluster: &Cluster, size: usize, seed: u64) -> (Bytes, Digest) {
    let body = noise(size, seed);
    let digest = cluster.put(&body, &[TWO, THREE]).await;
    (body, digest)
}

async fn open(cluster: &Cluster, digest: &Digest, size: usize) -> FetchReader {
    let holders = cluster.holders(digest);
    let opened = cluster
        .replication
        .open_remote(digest, size as u64, holders)
        .await;
    opened.unwrap()
}

async fn read(reader: &FetchReader, from: usize) -> Vec<u8> {
    let mut bytes = Vec::new();
    loop {
        let at = (from + bytes.len()) as u64;
        match reader.read_at(at, 100_000).await.unwrap() {
            more if more.is_empty() => return bytes,
            more => bytes.extend_from_slice(&more),
        }
    }
}

/// Reads a blob through the edge, and waits until it is there.
async fn pull(cluster: &Cluster, body: &Bytes, digest: &Digest) {
    let reader = open(cluster, digest, body.len()).await;
    assert_eq!(read(&reader, 0).await, *body);
    eventually("it is kept", async || cluster.has(ONE, digest).await).await;
}

fn fetches(cluster: &Cluster) -> u64 {
    cluster.network.fetches(TWO) + cluster.network.fetches(THREE)
}

#[tokio::test(start_paused = true)]
async fn one_transfer_serves_whole_reads_late_ones_and_ranges_and_stays_when_all_have_left() {
    let cluster = cluster(BlobDuty::Cache, 10 * MIB);
    let (body, digest) = put(&cluster, 3 * MIB + 17, 1).await;
    cluster.network.set_round_trip_us(ONE, TWO, 50_000);
    cluster.network.set_round_trip_us(ONE, THREE, 80_000);
    let early = (0..30).map(|_| open(&cluster, &digest, body.len()));
    let early = futures::future::join_all(early).await;
    let first = early[0].read_at(0, MIB).await.unwrap();
    assert_eq!(first, body[..first.len()]);
    // It begins while the transfer runs, in the middle of the blob.
    let range = open(&cluster, &digest, body.len()).await;
    assert_eq!(read(&range, 2 * MIB).await, body[2 * MIB..]);
    // Everybody leaves before the end is theirs.
    drop((early, range));
    eventually("it is kept", async || cluster.has(ONE, &digest).await).await;
    assert_eq!(fetches(&cluster), 1);
    assert_eq!(cluster.network.fetches(TWO), 1, "the nearest");
    assert_eq!(
        cluster.holders(&digest),
        [TWO, THREE],
        "it counts for nothing"
    );
    let cache = cluster.replication.cache();
    assert!(cache.keeps(&digest).await.unwrap());
    let status = cache.status().unwrap();
    assert_eq!((status.blobs, status.bytes), (1, body.len() as u64));
    stop(cluster).await;
}

#[tokio::test(start_paused = true)]
async fn an_aborted_reader_does_not_end_a_transfer_for_the_cache() {
    let cluster = cluster(BlobDuty::Cache, 10 * MIB);
    let (body, digest) = put(&cluster, 4 * MIB, 2).await;
    for holder in [TWO, THREE] {
        cluster.network.set_round_trip_us(ONE, holder, 4_000_000);
    }
    drop(open(&cluster, &digest, body.len()).await);
    eventually("it is kept", async || cluster.has(ONE, &digest).await).await;
    assert_eq!(fetches(&cluster), 1);
    stop(cluster).await;
}

#[tokio::test(start_paused = true)]
async fn what_was_used_least_recently_goes_at_the_limit_and_not_before() {
    let cluster = cluster(BlobDuty::Cache, 3 * MIB);
    let mut blobs = Vec::new();
    for seed in 0..4 {
        blobs.push(put(&cluster, MIB, 10 + seed).await);
    }
    for (body, digest) in &blobs[..3] {
        pull(&cluster, body, digest).await;
    }
    let cache = cluster.replication.cache();
    let status = cache.status().unwrap();
    assert_eq!(
        (status.bytes, status.evictions),
        (3 * MIB as u64, 0),
        "full"
    );
    cache.note_read(&blobs[0].1, true);
    pull(&cluster, &blobs[3].0, &blobs[3].1).await;
    let mut here = Vec::new();
    for (_, digest) in &blobs {
        here.push(cluster.has(ONE, digest).await);
    }
    assert_eq!(here, [true, false, true, true]);
    // Larger than all of it: served, not kept, and nothing goes for it.
    let (body, digest) = put(&cluster, 3 * MIB + 1, 20).await;
    let reader = open(&cluster, &digest, body.len()).await;
    assert_eq!(read(&reader, 0).await, body);
    drop(reader);
    tokio::time::sleep(Duration::from_secs(100)).await;
    assert!(!cluster.has(ONE, &digest).await);
    let status = cache.status().unwrap();
    assert_eq!((status.blobs, status.evictions), (3, 1));
    stop(cluster).await;
}

/// Otherwise it would refuse pushes, and keep nothing new.
#[tokio::test(start_paused = true)]
async fn a_cache_leaves_the_room_that_uploads_must_leave() {
    let cluster = cluster(BlobDuty::Cache, 100 * MIB);
    let blobs = cluster.blobs_of(ONE);
    blobs.limit(10 * MIB as u64, 4 * MIB as u64);
    for seed in 70..78 {
        let (body, digest) = put(&cluster, MIB, seed).await;
        pull(&cluster, &body, &digest).await;
        blobs.check_room().await.unwrap();
    }
    let status = cluster.replication.cache().status().unwrap();
    assert_eq!((status.blobs, status.evictions), (5, 3));
    stop(cluster).await;
}

#[tokio::test(start_paused = true)]
async fn a_cache_survives_a_restart_in_its_order() {
    let cluster = cluster(BlobDuty::Cache, 3 * MIB);
    let mut digests = Vec::new();
    for seed in 0..3 {
        let (body, digest) = put(&cluster, MIB, 30 + seed).await;
        pull(&cluster, &body, &digest).await;
        digests.push(digest);
    }
    let cache = cluster.replication.cache();
    for used in [2, 0, 1] {
        cache.note_read(&digests[used], true);
    }
    cache.save().await;
    let blobs = Arc::new(cluster.blobs_of(ONE).clone());
    let again = Cache::new(Arc::new(cluster.log.clone()), blobs, 3 * MIB as u64);
    assert_eq!(again.status(), None, "before it knows its state");
    assert!(again.is_open().await);
    assert_eq!(again.status().unwrap().bytes, 3 * MIB as u64);
    drop(again.make_room(2 * MIB as u64).await.unwrap());
    let mut here = Vec::new();
    for digest in &digests {
        here.push(cluster.has(ONE, digest).await);
    }
    assert_eq!(here, [false, true, false]);
    stop(cluster).await;
}

#[tokio::test(start_paused = true)]
async fn what_the_state_does_not_know_or_an_upload_needs_is_not_the_caches_to_decide() {
    let cluster = cluster(BlobDuty::Cache, 2 * MIB);
    let (body, digest) = put(&cluster, MIB, 40).await;
    pull(&cluster, &body, &digest).await;
    let cache = cluster.replication.cache();
    // An upload of the same blob through this node.
    let ticket = cluster.open_ticket();
    let pinned = cluster.blobs_of(ONE).pin(&digest, ticket).await;
    pinned.unwrap().unwrap();
    assert!(cache.make_room(2 * MIB as u64).await.is_none());
    assert!(cluster.has(ONE, &digest).await);
    let close = metadata::command::CloseTickets {
        tickets: vec![ticket],
    };
    cluster.log.apply(Command::CloseTickets(close)).unwrap();
    cluster.log.damage(key::blob(&digest), None);
    assert!(!cache.keeps(&digest).await.unwrap(), "it was deleted");
    assert_eq!(cache.unlink(&digest).await.unwrap(), Unlink::Removed);
    assert_eq!(cache.status().unwrap().blobs, 0);
    stop(cluster).await;
}

#[tokio::test(start_paused = true)]
async fn a_node_that_still_holds_copies_caches_nothing() {
    let cluster = cluster(BlobDuty::Hold, 10 * MIB);
    let (body, digest) = put(&cluster, MIB, 50).await;
    let reader = open(&cluster, &digest, body.len()).await;
    assert_eq!(read(&reader, 0).await, body);
    drop(reader);
    tokio::time::sleep(Duration::from_secs(100)).await;
    assert!(!cluster.has(ONE, &digest).await);
    let cache = cluster.replication.cache();
    assert!(!cache.is_open().await && cache.status().is_none());
    assert!(!cache.keeps(&digest).await.unwrap());
    stop(cluster).await;
}

#[tokio::test(start_paused = true)]
async fn a_witness_passes_bytes_on_and_keeps_none() {
    let cluster = cluster(BlobDuty::None, 0);
    let (body, digest) = put(&cluster, 2 * MIB, 60).await;
    let (one, other) = (
        open(&cluster, &digest, body.len()).await,
        open(&cluster, &digest, body.len()).await,
    );
    assert_eq!(read(&one, 0).await, body);
    assert_eq!(read(&other, MIB).await, body[MIB..]);
    assert_eq!(cluster.replication.transfers(), 0, "nothing is staged");
    assert!(!cluster.has(ONE, &digest).await);
    stop(cluster).await;
}

#[tokio::test(start_paused = true)]
async fn a_holder_keeps_what_came_from_another_region_without_counting_it() {
    let cluster = cluster(BlobDuty::Hold, 2 * MIB);
    let place = |node, region: &str| {
        let profile = NodeProfile {
            region: region.to_owned(),
            ..NodeProfile::default()
        };
        cluster.log.register(node, profile).unwrap();
    };
    [(ONE, "asia"), (TWO, "eu"), (THREE, "us")]
        .into_iter()
        .for_each(|(node, region)| place(node, region));
    let mut digests = Vec::new();
    for seed in 70..73 {
        let (body, digest) = put(&cluster, MIB, seed).await;
        pull(&cluster, &body, &digest).await;
        assert_eq!(cluster.holders(&digest), [TWO, THREE]);
        digests.push(digest);
    }
    let cache = cluster.replication.cache();
    assert!(!cluster.has(ONE, &digests[0]).await && cache.keeps(&digests[2]).await.unwrap());
    place(TWO, "asia");
    assert!(
        !cache.keeps(&digests[2]).await.unwrap(),
        "a neighbour holds it"
    );
    stop(cluster).await;
}
