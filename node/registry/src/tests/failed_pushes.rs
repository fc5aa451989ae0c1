//! What a push that failed leaves behind, and how it goes on.

use std::assert_matches;
use std::time::Duration;

use metadata::ids::NodeId;
use metadata::log::LogError;
use storage::error::BlobError;

use super::fixture::*;
use crate::append::keep;
use crate::sessions::Writer;
use crate::{RegistryError, RegistryOptions};

const TTL_MS: u64 = 60_000;

#[tokio::test]
async fn a_renewal_that_failed_is_made_up_for() {
    let options = RegistryOptions {
        upload_ttl_ms: TTL_MS,
        ..RegistryOptions::default()
    };
    let cluster = Cluster::with_options(1, 1, 1, options);
    let registry = cluster.registry(1);
    let id = begin(registry).await;
    let blob = pattern(100, 1);
    registry
        .append_upload(&caller(), &repository(), &id, chunk(&blob))
        .await
        .unwrap();
    cluster.log.set_failure(Some(LogError::NoLeader));
    registry.tend_uploads().await.unwrap_err();
    cluster.log.set_failure(None);
    cluster.log.advance_ms(TTL_MS * 2 / 3).unwrap();
    registry.tend_uploads().await.unwrap();
    cluster.log.advance_ms(TTL_MS * 2 / 3).unwrap();
    registry
        .finish_upload(&caller(), &repository(), &id, &sha256(&blob), empty())
        .await
        .unwrap();
}

/// What a failed push holds in memory, nobody has counted: its copies start again with the next PUT.
#[tokio::test]
async fn a_small_push_that_failed_keeps_no_copies_going() {
    let cluster = Cluster::with_options(2, 2, 2, impatient());
    let registry = cluster.registry(1);
    let blob = pattern(100, 1);
    let digest = sha256(&blob);
    let id = begin(registry).await;
    cluster.network.hold(NodeId(2));
    let finish = registry
        .finish_upload(&caller(), &repository(), &id, &digest, chunk(&blob))
        .await;
    assert_matches!(finish, Err(RegistryError::TooFewCopies { .. }));
    cluster.network.release(NodeId(2));
    tokio::time::sleep(Duration::from_millis(300)).await;
    let copy = cluster.nodes[1].blobs.stat(&digest).await.unwrap();
    assert_eq!(copy, None, "a copy went on");
    registry
        .finish_upload(&caller(), &repository(), &id, &digest, empty())
        .await
        .unwrap();
    assert_eq!(cluster.holders(&digest), [1, 2]);
}

/// Nobody knows the session of a push in one request. It goes by itself, after the answer.
#[tokio::test]
async fn a_failed_push_in_one_request_leaves_no_session() {
    let cluster = Cluster::with_options(2, 2, 2, impatient());
    let registry = cluster.registry(1);
    let blob = pattern(100, 1);
    cluster.network.hold(NodeId(2));
    let pushed = registry
        .push_blob(&caller(), &repository(), &sha256(&blob), chunk(&blob))
        .await;
    assert_matches!(pushed, Err(RegistryError::TooFewCopies { .. }));
    eventually("the session is gone", || async {
        registry.sessions.all().is_empty()
    })
    .await;
}

/// They would fill the disks of others for as long as it waits.
#[tokio::test]
async fn an_upload_that_waits_for_room_has_no_copies_on_their_way() {
    let cluster = Cluster::on_disk(2, 2, 2);
    let registry = cluster.registry(1);
    let blob = pattern(3 * SMALL_BYTES, 1);
    let digest = sha256(&blob);
    let id = begin(registry).await;
    registry
        .append_upload(&caller(), &repository(), &id, chunk(&blob))
        .await
        .unwrap();
    let is_copied = |writer: &Writer| match writer {
        Writer::Receiving(receiving) => receiving.spread.is_some(),
        _ => false,
    };
    let session = registry.sessions.all().remove(0);
    let mut writer = session.lock().unwrap();
    assert!(is_copied(&writer));
    let error = keep(&session, &mut writer, BlobError::NoSpace);
    assert_matches!(error, RegistryError::NoSpace);
    assert!(!is_copied(&writer));
    drop(writer);
    registry
        .finish_upload(&caller(), &repository(), &id, &digest, empty())
        .await
        .unwrap();
    assert_eq!(cluster.holders(&digest), [1, 2]);
}
