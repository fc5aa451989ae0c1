//! Blobs stay while a backup is made, and come back one by one.

use std::assert_matches;
use std::ops::ControlFlow;

use bytes::Bytes;
use futures::StreamExt as _;
use metadata::command::{Command, ReportLost};
use metadata::fill::{Absent, Pending};
use metadata::ids::TicketId;
use metadata::key::Table;
use metadata::pattern::RepositoryPattern;
use metadata::resource::{self, SINGLETON};
use metadata::view::MetadataView as _;
use metadata::{backup, query};
use proto::resource::PendingFill;

use super::fixture::*;
use super::gc::{at_once, blobs_of, delete_manifest};
use crate::fill::FillError;
use crate::gc::GcError;
use crate::heal::LossKind;
use crate::{BodyStream, HOLD_TTL_MS, is_hold_open};

fn body(bytes: &Bytes) -> BodyStream {
    let pieces: Vec<_> = bytes.chunks(1000).map(Bytes::copy_from_slice).collect();
    futures::stream::iter(pieces.into_iter().map(Ok)).boxed()
}

fn is_open(cluster: &Cluster, hold: TicketId) -> bool {
    is_hold_open(&cluster.log.snapshot(), hold).unwrap()
}

#[tokio::test]
async fn nothing_is_deleted_while_a_hold_is_open() {
    let cluster = Cluster::with_options(1, 1, 1, at_once());
    let registry = cluster.registry(1);
    let image = push_image(registry, &repository(), "v1", 1).await;
    let hold = registry.open_hold().await.unwrap();
    delete_manifest(&cluster, &image).await;
    let round = registry.gc_run().await.unwrap();
    assert_eq!((round.condemned_blobs, round.deleted_blobs), (2, 0));
    assert_eq!(round.kept_for_backup, 2);
    cluster.log.advance_ms(HOLD_TTL_MS - 1000).unwrap();
    assert!(registry.renew_hold(hold).await.unwrap());
    cluster.log.advance_ms(HOLD_TTL_MS - 1000).unwrap();
    assert!(is_open(&cluster, hold));
    assert_eq!(registry.gc_run().await.unwrap().deleted_blobs, 0);
    registry.close_hold(hold).await.unwrap();
    assert_eq!(registry.gc_run().await.unwrap().deleted_blobs, 2);
    // Of somebody who went away without a word.
    let hold = registry.open_hold().await.unwrap();
    cluster.log.advance_ms(HOLD_TTL_MS + 30_000).unwrap();
    assert!(!is_open(&cluster, hold));
    assert!(!registry.renew_hold(hold).await.unwrap());
}

#[tokio::test]
async fn a_backup_is_told_where_blobs_are() {
    let cluster = Cluster::memory(3, 2, 2);
    let registry = cluster.registry(1);
    let blob = pattern(500, 7);
    push(registry, &repository(), &blob).await.unwrap();
    let (digest, unknown) = (sha256(&blob), sha256(b"unknown"));
    let (located, nodes) = registry.locate_blobs(&[unknown, digest]).await.unwrap();
    assert_eq!(nodes.len(), 3);
    assert!(!located[0].is_known && located[0].holders.is_empty());
    assert!(located[1].is_known);
    let holders: Vec<u64> = located[1].holders.iter().map(|node| node.0).collect();
    assert_eq!(holders, cluster.holders(&digest));
}

/// The state of a backup in place of the cluster's own.
fn forget_holders(cluster: &Cluster) {
    let state = cluster.log.snapshot();
    let mut kept = Vec::new();
    backup::visit(&state, &mut |key, value| {
        kept.push((key.to_vec(), value.to_vec()));
        ControlFlow::Continue(())
    })
    .unwrap();
    // Blobs, their holders, and what is counted from them.
    let tables = [
        Table::Blob,
        Table::Placement,
        Table::BlobGroup,
        Table::GroupedBlob,
    ];
    let is_about_blobs = |key: &[u8]| tables.iter().any(|table| *table as u8 == key[0]);
    for (key, _) in state_pairs(cluster) {
        if is_about_blobs(&key) {
            cluster.log.damage(key, None);
        }
    }
    for (key, value) in kept {
        if is_about_blobs(&key) {
            cluster.log.damage(key, Some(value));
        }
    }
}

fn state_pairs(cluster: &Cluster) -> Vec<(Vec<u8>, Vec<u8>)> {
    let mut pairs = Vec::new();
    let state = cluster.log.snapshot();
    let visited = state.scan(&[], None, &mut |key, value| {
        pairs.push((key.to_vec(), value.to_vec()));
        ControlFlow::Continue(())
    });
    visited.unwrap();
    pairs
}

#[tokio::test]
async fn a_blob_comes_back_once_and_only_with_its_own_bytes() {
    let cluster = Cluster::single();
    let registry = cluster.registry(1);
    push_image(registry, &repository(), "v1", 1).await;
    forget_holders(&cluster);
    let [config, layer] = blobs_of(1);
    for blob in [&config, &layer] {
        assert_eq!(cluster.holders(&sha256(blob)), [0; 0]);
    }
    let restore = |blob: &Bytes, bytes: &Bytes| {
        registry.restore_blob(sha256(blob), blob.len() as u64, body(bytes))
    };
    let mut wrong = layer.to_vec();
    wrong[7] ^= 1;
    let refused = restore(&layer, &wrong.into()).await.unwrap_err();
    assert!(refused.is_digest_mismatch(), "{refused}");
    for cut in [layer.slice(1..), pattern(4000, 1)] {
        let refused = restore(&layer, &cut).await.unwrap_err();
        assert_matches!(refused, GcError::Interrupted(_), "{refused}");
    }
    cluster.nothing_is_staged().await;
    assert_eq!(cluster.holders(&sha256(&layer)), [0; 0]);
    assert!(restore(&layer, &layer).await.unwrap());
    assert!(restore(&config, &config).await.unwrap());
    assert_eq!(cluster.holders(&sha256(&layer)), [1]);
    assert!(!restore(&layer, &layer).await.unwrap(), "it is there");
    let unknown = pattern(10, 3);
    assert!(!restore(&unknown, &unknown).await.unwrap());
    let unknown = cluster.nodes[0].blobs.stat(&sha256(&unknown)).await;
    assert!(unknown.unwrap().is_none());
    let violations = metadata::invariants::check(&cluster.log.snapshot());
    assert_eq!(violations.unwrap(), []);
    read(registry, &repository(), &sha256(&layer))
        .await
        .unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_blob_is_unfilled_until_it_is_restored_or_the_store_is_known_to_lack_it() {
    let cluster = Cluster::memory(3, 1, 1);
    let registry = cluster.registry(1);
    let other = oci::RepositoryName::parse("other").unwrap();
    let blobs = [pattern(500, 1), pattern(600, 2)];
    for (name, blob) in [repository(), other.clone()].iter().zip(&blobs) {
        push(registry, name, blob).await.unwrap();
        let digest = sha256(blob);
        let (located, _) = registry.locate_blobs(&[digest]).await.unwrap();
        let lost = ReportLost {
            node: located[0].holders[0],
            digest,
            is_gone: true,
        };
        cluster.log.apply(Command::ReportLost(lost)).unwrap();
    }
    let [found, absent] = blobs.each_ref().map(|blob| sha256(blob));
    assert_eq!(registry.defer_blobs("b".into()).await.unwrap(), None);
    let pending = PendingFill {
        backup_id: "b".into(),
    };
    let put = resource::put::<Pending>(SINGLETON, pending, None).unwrap();
    cluster.log.apply(put).unwrap();
    let lost_blobs = || query::loss(&cluster.log.snapshot()).unwrap().lost_blobs;
    let kinds = async || {
        let page = registry.lost_blobs(None, false).await.unwrap();
        let absent = page.blobs.iter().find(|blob| blob.digest == absent);
        (page.blobs.len(), absent.unwrap().kind)
    };
    assert_eq!((lost_blobs(), kinds().await), (0, (2, LossKind::Unfilled)));

    let only = |text| [RepositoryPattern::parse(text).unwrap()];
    let page = registry.plan_fill(None, &only("other")).await.unwrap();
    let [planned] = &page.blobs[..] else {
        panic!("{page:?}")
    };
    assert_eq!(
        (planned.digest, planned.copies, planned.nodes.len()),
        (absent, 1, 3)
    );
    let mistyped = registry.plan_fill(None, &only("otter")).await;
    assert_matches!(mistyped, Err(FillError::NoRepository(_)));

    registry.note_absent(&[absent]).await.unwrap();
    let left = registry.note_absent(&[]).await.unwrap().unwrap();
    assert_eq!((left.blobs, left.bytes), (1, 500));
    assert_eq!(registry.blobs_outside(&[]).unwrap(), 1);
    assert_eq!((lost_blobs(), kinds().await), (1, (2, LossKind::Lost)));

    let restored = registry.restore_blob(found, 500, body(&blobs[0]));
    assert!(restored.await.unwrap());
    tokio::time::sleep(std::time::Duration::from_secs(30)).await;
    let view = cluster.log.snapshot();
    assert_eq!(query::unfilled(&view, 1).unwrap(), None);
    assert!(
        resource::list::<Absent>(&view, "", None, 1)
            .unwrap()
            .is_empty()
    );
}
