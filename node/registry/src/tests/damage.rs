//! Damaged copies: clients never see a wrong byte, and the copy is replaced.

use std::assert_matches;
use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt as _;
use metadata::command::{Command, SetNodeState};
use metadata::ids::NodeId;
use oci::Digest;
use storage::blob::MemoryBlobs;

use super::fixture::*;
use crate::{Piece, Registry, RegistryError};

/// Two nodes that both hold a blob; its bytes are damaged on the first.
async fn damaged(copies: u64, offset: usize) -> (Cluster, Bytes, Digest, Vec<MemoryBlobs>) {
    let mut cluster = Cluster::memory(0, 1, 1);
    let ids: Vec<NodeId> = (1..=copies).map(NodeId).collect();
    let copies = u32::try_from(copies).unwrap();
    cluster.log = metadata::memory::MemoryLog::with_nodes(&ids, copies, copies).unwrap();
    let stores: Vec<MemoryBlobs> = ids.iter().map(|_| MemoryBlobs::new()).collect();
    for (id, store) in ids.iter().zip(&stores) {
        cluster.start(*id, Arc::new(store.clone()));
    }
    let blob = pattern(6 * 256 * 1024, 1);
    let digest = sha256(&blob);
    push(cluster.registry(1), &repository(), &blob)
        .await
        .unwrap();
    assert!(stores[0].damage(&digest, offset));
    (cluster, blob, digest, stores)
}

#[tokio::test]
async fn a_damaged_copy_is_replaced_while_its_reader_goes_on() {
    // In the first read, and in a later one.
    for offset in [1000, 5 * 256 * 1024 + 3] {
        let (cluster, blob, digest, _) = damaged(2, offset).await;
        assert_eq!(
            read(cluster.registry(1), &repository(), &digest)
                .await
                .unwrap(),
            blob
        );
        let store = &cluster.nodes[0].blobs;
        eventually("a good copy is counted again", || async {
            let reader = store.open(&digest).await.unwrap();
            let is_good = match reader {
                Some(reader) => reader.verify(0..u64::MAX).await.is_ok(),
                None => false,
            };
            is_good && cluster.holders(&digest) == [1, 2]
        })
        .await;
        let fetches = cluster.network.fetches(NodeId(2));
        assert_eq!(
            read(cluster.registry(1), &repository(), &digest)
                .await
                .unwrap(),
            blob
        );
        assert_eq!(
            cluster.network.fetches(NodeId(2)),
            fetches,
            "it is good again"
        );
    }
}

#[tokio::test]
async fn damage_is_counted_if_a_pull_replaces_the_copy_before_it_is_verified() {
    let (cluster, blob, digest, _) = damaged(2, 1000).await;
    let (registry, store) = (cluster.registry(1), &cluster.nodes[0].blobs);
    let turns = &registry.heal.inspections;
    let taken = turns.forget_permits(usize::MAX);
    let inspection = registry.suspect_copy(digest).unwrap();
    assert_eq!(read(registry, &repository(), &digest).await.unwrap(), blob);
    eventually("the pull has replaced the copy", || async {
        let reader = store.open(&digest).await.unwrap().unwrap();
        reader.verify(0..u64::MAX).await.is_ok()
    })
    .await;
    turns.add_permits(taken);
    inspection.await.unwrap();
    // Verifying the intact copy again, without a failed read, does not increase the count.
    registry.suspect_copy(digest).unwrap().await.unwrap();
    assert_eq!(registry.scrub_status().await.unwrap().counts.damaged, 1);
}

#[tokio::test]
async fn without_another_copy_the_stream_ends_before_the_damage() {
    let (cluster, blob, digest, stores) = damaged(1, 5 * 256 * 1024 + 3).await;
    let registry = cluster.registry(1);
    let open = registry
        .open_blob(&caller(), &repository(), &digest)
        .await
        .unwrap();
    let pieces: Vec<Result<Bytes, RegistryError>> = open.value.stream(0, u64::MAX).collect().await;
    let (last, good) = pieces.split_last().unwrap();
    assert_matches!(last, Err(RegistryError::ContentUnavailable(_)));
    let got: Vec<Bytes> = good
        .iter()
        .map(|piece| piece.as_ref().unwrap().clone())
        .collect();
    assert_eq!(got.concat(), blob.slice(..4 * 256 * 1024));
    // The only copy stays, and stays counted.
    assert_eq!(cluster.holders(&digest), [1]);
    assert!(
        storage::blob::BlobStore::stat(&stores[0], &digest)
            .await
            .unwrap()
            .is_some()
    );
    let start = read_range(registry, &repository(), &digest, 0, 1000)
        .await
        .unwrap();
    assert_eq!(start, blob.slice(..1000));
}

#[tokio::test]
async fn an_unreachable_good_copy_ends_the_stream_too() {
    let (cluster, _, digest, _) = damaged(2, 1000).await;
    cluster.network.cut(NodeId(1), NodeId(2));
    let answer = read(cluster.registry(1), &repository(), &digest).await;
    assert_matches!(answer, Err(RegistryError::ContentUnavailable(_)));
    cluster.network.heal(NodeId(1), NodeId(2));
    assert!(
        read(cluster.registry(1), &repository(), &digest)
            .await
            .is_ok()
    );
}

/// What a front that sends parts of files would put on the wire.
async fn sent(registry: &Arc<crate::Registry>, digest: &Digest) -> (Bytes, bool) {
    let open = registry
        .open_blob(&caller(), &repository(), digest)
        .await
        .unwrap();
    let mut pieces = Box::pin(open.value.pieces(0, u64::MAX));
    let (mut bytes, mut has_files) = (Vec::new(), false);
    while let Some(piece) = pieces.next().await {
        match piece.unwrap() {
            Piece::Bytes(read) => bytes.extend_from_slice(&read),
            Piece::File {
                file,
                offset,
                length_bytes,
            } => {
                let start = bytes.len();
                bytes.resize(start + length_bytes, 0);
                std::os::unix::fs::FileExt::read_exact_at(&*file, &mut bytes[start..], offset)
                    .unwrap();
                has_files = true;
            }
        }
    }
    (bytes.into(), has_files)
}

#[tokio::test]
async fn pieces_of_a_file_are_whole_and_verified() {
    let cluster = Cluster::on_disk(2, 2, 2);
    let blob = pattern(6 * 256 * 1024 + 5, 1);
    let digest = sha256(&blob);
    push(cluster.registry(1), &repository(), &blob)
        .await
        .unwrap();
    assert_eq!(
        sent(cluster.registry(1), &digest).await,
        (blob.clone(), true)
    );
    cluster.damage_files(NodeId(1));
    let (bytes, _) = sent(cluster.registry(1), &digest).await;
    assert!(bytes == blob, "another holder stepped in");
    assert!(cluster.network.fetches(NodeId(2)) > 0);
}

/// Whether a client that has the blob sends it: it asks first.
async fn is_wanted(registry: &Arc<Registry>, digest: &Digest) -> bool {
    match registry.blob_info(&caller(), &repository(), digest).await {
        Ok(_) => false,
        Err(RegistryError::BlobUnknown(_)) => true,
        Err(error) => panic!("{error}"),
    }
}

/// Two nodes, and a blob of which only the first has a copy.
async fn with_one_copy() -> (Cluster, Bytes, Digest) {
    let cluster = Cluster::on_disk(2, 1, 1);
    let blob = pattern(6 * 256 * 1024, 1);
    let digest = sha256(&blob);
    push(cluster.registry(1), &repository(), &blob)
        .await
        .unwrap();
    assert_eq!(cluster.holders(&digest), [1]);
    (cluster, blob, digest)
}

#[tokio::test]
async fn a_push_after_a_restart_mends_the_last_copy() {
    let (mut cluster, blob, digest) = with_one_copy().await;
    cluster.damage_files(NodeId(1));
    for node in [1, 2] {
        let registry = cluster.registry(node);
        assert!(!is_wanted(registry, &digest).await, "nobody knows yet");
    }
    let inspection = cluster.registry(1).suspect_copy(digest);
    inspection.unwrap().await.unwrap();
    let blobs = cluster.nodes[0].blobs.clone();
    cluster.start(NodeId(1), blobs);
    for node in [1, 2] {
        let registry = cluster.registry(node);
        // The second node asks the first, and takes its copy for good when the answer is late.
        eventually("it is wanted", || is_wanted(registry, &digest)).await;
        let (who, from, to) = (caller(), repository(), other_repository());
        eventually("it is not mounted", || async {
            let mounted = registry.mount_blob(&who, Some(&from), &to, &digest);
            mounted.await.unwrap().is_none()
        })
        .await;
    }
    let registry = cluster.registry(1);
    let listed = || async { registry.scrub_status().await.unwrap().unrecoverable };
    assert_eq!(listed().await, [digest]);
    push(registry, &repository(), &blob).await.unwrap();
    assert!(listed().await.is_empty());
    for node in [1, 2] {
        let registry = cluster.registry(node);
        assert!(!is_wanted(registry, &digest).await);
        let got = read(registry, &repository(), &digest).await;
        assert_eq!(got.unwrap(), blob);
    }
}

#[tokio::test]
async fn a_push_mends_a_last_copy_that_rotted_unseen() {
    for through in [1, 2] {
        let (cluster, blob, digest) = with_one_copy().await;
        cluster.damage_files(NodeId(1));
        let registry = cluster.registry(through);
        push(registry, &repository(), &blob).await.unwrap();
        let got = read(registry, &repository(), &digest).await;
        assert_eq!(got.unwrap(), blob);
        assert!(cluster.holders(&digest).contains(&through));
    }
}

/// Who reads is told that it is not there now, and who has it may send it.
#[tokio::test]
async fn a_push_mends_what_only_nodes_have_that_are_down() {
    let (cluster, blob, digest) = with_one_copy().await;
    let registry = cluster.registry(2);
    assert!(!is_wanted(registry, &digest).await);
    cluster.network.cut(NodeId(1), NodeId(2));
    assert!(is_wanted(registry, &digest).await, "its holder is silent");
    cluster.log.set_leader(NodeId(2));
    let down = SetNodeState::down(NodeId(1), true);
    cluster.log.apply(Command::SetNodeState(down)).unwrap();
    assert!(is_wanted(registry, &digest).await);
    let got = read(registry, &repository(), &digest).await;
    assert_matches!(got, Err(RegistryError::ContentUnavailable(_)));
    push(registry, &repository(), &blob).await.unwrap();
    assert!(!is_wanted(registry, &digest).await);
    let got = read(registry, &repository(), &digest).await;
    assert_eq!(got.unwrap(), blob);
}

/// The session of an upload that expired is not forgotten at once, and another push brought the blob.
#[tokio::test]
async fn an_expired_upload_has_succeeded_only_when_its_blob_is_not_wanted() {
    let (cluster, blob, digest) = with_one_copy().await;
    let registry = cluster.registry(2);
    let id = begin(registry).await;
    registry
        .append_upload(&caller(), &repository(), &id, chunk(&blob.slice(..100)))
        .await
        .unwrap();
    cluster
        .log
        .advance_ms(2 * cluster.options.upload_ttl_ms + 1)
        .unwrap();
    let finished = registry
        .finish_upload(&caller(), &repository(), &id, &digest, empty())
        .await;
    assert_eq!(finished.unwrap().value.size_bytes, blob.len() as u64);
    cluster.log.set_leader(NodeId(2));
    let down = SetNodeState::down(NodeId(1), true);
    cluster.log.apply(Command::SetNodeState(down)).unwrap();
    let finished = registry
        .finish_upload(&caller(), &repository(), &id, &digest, empty())
        .await;
    assert_matches!(finished, Err(RegistryError::UploadUnknown));
}
