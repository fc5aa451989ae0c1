//! `gc run --now` beside unfinished pushes.

use std::assert_matches;

use futures::FutureExt as _;

use super::fixture::*;
use super::gc::{HOUR_MS, blobs_of, delete_manifest};
use crate::gc::ImmediateRound;
use crate::{Registry, RegistryError};

async fn collect(registry: &Registry, abandons_pushes: bool) -> ImmediateRound {
    let ask = |links: Vec<_>| async move { Ok(vec![registry.blob_uses(&links).await?]) }.boxed();
    registry.collect_now(&ask, abandons_pushes).await.unwrap()
}

fn kept_bytes(done: &ImmediateRound) -> Vec<u64> {
    done.unfinished.0.values().map(|kept| kept.0).collect()
}

#[tokio::test]
async fn deleted_images_go_beside_an_unfinished_push_which_works_when_repeated() {
    let cluster = Cluster::single();
    let (registry, name) = (cluster.registry(1), repository());
    let deleted = push_image(registry, &name, "v1", 1).await;
    let ([_, base], config) = (blobs_of(1), pattern(70, 9));
    push(registry, &name, &config).await.unwrap();
    let found = registry.blob_info(&caller(), &name, &sha256(&base)).await;
    found.unwrap();
    delete_manifest(&cluster, &deleted).await;

    let done = collect(registry, false).await;
    assert_eq!((done.round.blob_bytes, kept_bytes(&done)), (3100, vec![70]));
    let manifest = image(&config, &[&base], "");
    let overtaken = put(registry, &name, &by_tag("v2"), &manifest).await;
    assert_matches!(
        overtaken,
        Err(RegistryError::ReferencesUnknown(lacking)) if lacking == [sha256(&base)]
    );
    push(registry, &name, &base).await.unwrap();
    put(registry, &name, &by_tag("v2"), &manifest)
        .await
        .unwrap();
    assert_eq!(read(registry, &name, &sha256(&base)).await.unwrap(), base);
}

#[tokio::test]
async fn what_a_push_has_uploaded_stays_until_it_is_abandoned() {
    let cluster = Cluster::single();
    let (registry, name) = (cluster.registry(1), repository());
    push(registry, &name, &pattern(500, 1)).await.unwrap();
    let (id, part) = (begin(registry).await, pattern(40, 2));
    let append = async || {
        registry
            .append_upload(&caller(), &name, &id, chunk(&part))
            .await
    };
    append().await.unwrap();
    assert_eq!(kept_bytes(&collect(registry, false).await), [500]);
    assert_eq!(registry.cancel_uploads(false).await.unwrap().0[&name].0, 40);
    append().await.unwrap();

    let done = collect(registry, true).await;
    assert_eq!((done.round.blob_bytes, done.kept_links), (500, 0));
    assert!(registry.cancel_uploads(true).await.unwrap().0.is_empty());
    assert_matches!(append().await, Err(RegistryError::UploadUnknown));
}

#[tokio::test]
async fn an_upload_that_was_refused_for_lack_of_space_is_cancelled() {
    let cluster = Cluster::on_disk(1, 1, 1);
    let (registry, name) = (cluster.registry(1), repository());
    let (id, part) = (begin(registry).await, pattern(3 * SMALL_BYTES, 1));
    let appended = registry
        .append_upload(&caller(), &name, &id, chunk(&part))
        .await;
    appended.unwrap();
    let refused = Err::<(), _>(RegistryError::NoSpace);
    drop(registry.sessions.all()[0].note(refused));
    assert!(registry.cancel_uploads(false).await.unwrap().0.is_empty());
    cluster.nothing_is_staged().await;
}

/// As after a round that was interrupted behind its purge, on nodes that have restarted since.
#[tokio::test]
async fn the_blobs_of_a_purged_image_do_not_pass_for_an_unfinished_push() {
    let mut options = crate::RegistryOptions::default();
    options.gc.undelete_ms = 0;
    let cluster = Cluster::with_options(1, 1, 1, options);
    let registry = cluster.registry(1);
    let deleted = push_image(registry, &repository(), "v1", 1).await;
    cluster.log.advance_ms(HOUR_MS / 60).unwrap();
    delete_manifest(&cluster, &deleted).await;
    assert_eq!(registry.gc_run().await.unwrap().blob_bytes, 0);
    let ask = |_| async { Ok(Vec::new()) }.boxed();
    let done = registry.collect_now(&ask, false).await.unwrap();
    assert_eq!(
        (done.round.purged_manifests, done.round.blob_bytes),
        (0, 3100)
    );
}
