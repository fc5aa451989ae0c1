use super::*;

const SIZE: usize = 16 * MIB;
const MIDDLE: u64 = SIZE as u64 / 2;

async fn distant() -> (Cluster, Bytes, Digest) {
    let (cluster, body) = (Cluster::new(2, 2, 1), noise(SIZE, 50));
    let digest = cluster.put(&body, &[TWO]).await;
    cluster.network.set_round_trip_us(ONE, TWO, 100_000);
    (cluster, body, digest)
}

#[tokio::test(start_paused = true)]
async fn a_far_range_overtakes_the_transfer_which_goes_on() {
    let (cluster, body, digest) = distant().await;
    let reader = open(&cluster, &digest, SIZE).await.unwrap();
    for step in [0, 100] {
        let bytes = reader
            .read_range(MIDDLE + step as u64..MIDDLE + 200, 100)
            .await
            .unwrap();
        assert_eq!(bytes, body[SIZE / 2 + step..][..100]);
    }
    assert!(cluster.replication.received_bytes(&digest).unwrap() < MIDDLE);
    assert_eq!(cluster.network.fetches(TWO), 2);
    drop(reader);
    eventually("the rest fills", async || cluster.has(ONE, &digest).await).await;
    stop(cluster).await;
}

#[tokio::test(start_paused = true)]
async fn a_damaged_chunk_is_not_served_ahead() {
    let (cluster, _, digest) = distant().await;
    assert!(cluster.blobs_of(TWO).damage(&digest, 8 * 1024 * 1024));
    let reader = open(&cluster, &digest, SIZE).await.unwrap();
    assert!(reader.read_range(MIDDLE..MIDDLE + 100, 100).await.is_err());
    stop(cluster).await;
}

#[tokio::test(start_paused = true)]
async fn a_range_of_what_may_come_from_the_bucket_waits_for_the_digest() {
    let (cluster, body, digest) = distant().await;
    cluster.network.falsify_fetches(TWO, true);
    let holders = vec![TWO, NodeId::BUCKET];
    let reader = cluster
        .replication
        .open_remote(&digest, SIZE as u64, holders)
        .await
        .unwrap();
    assert!(reader.read_range(0..100, 100).await.is_err());
    let diskless = cluster
        .replication
        .pass_on(digest, SIZE as u64, vec![TWO, NodeId::BUCKET]);
    assert!(diskless.read_range(0..100, 100).await.is_err());
    cluster.network.falsify_fetches(TWO, false);
    assert_eq!(
        diskless.read_range(50..100, 50).await.unwrap(),
        body[50..100]
    );
    stop(cluster).await;
}

#[tokio::test(start_paused = true)]
async fn a_range_without_memory_waits_for_the_transfer() {
    let (cluster, body, digest) = distant().await;
    cluster
        .replication
        .fetches
        .ahead_memory
        .forget_permits(AHEAD_MEMORY_BYTES);
    let reader = open(&cluster, &digest, SIZE).await.unwrap();
    let bytes = reader.read_range(MIDDLE..MIDDLE + 100, 100).await.unwrap();
    assert_eq!(
        (&bytes[..], cluster.network.fetches(TWO)),
        (&body[SIZE / 2..][..100], 1)
    );
    stop(cluster).await;
}

#[tokio::test(start_paused = true)]
async fn a_transfer_waits_out_a_short_outage() {
    let (cluster, body, digest) = distant().await;
    let reader = open(&cluster, &digest, SIZE).await.unwrap();
    reader.read_at(0, 1).await.unwrap();
    cluster.network.cut(ONE, TWO);
    sleep(std::time::Duration::from_secs(30)).await;
    cluster.network.heal(ONE, TWO);
    assert!(read_all(&reader).await.is_ok_and(|read| read == body));
    stop(cluster).await;
}
