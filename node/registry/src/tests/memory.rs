//! The limits on what uploads and manifests take.

use std::assert_matches;

use bytes::Bytes;
use metadata::policy::Quotas;
use metadata::resource;
use oci::{Reference, media_type};
use proto::resource::Quota;

use super::fixture::*;
use crate::sessions::Writer;
use crate::{RegistryError, RegistryOptions};

/// Returns the numbers of the first node's uploads that have a reservation, and that stream to other nodes.
fn streaming(cluster: &Cluster) -> (usize, usize) {
    let mut counts = (0, 0);
    for session in cluster.registry(1).sessions.all() {
        if let Ok(Writer::Receiving(receiving)) = session.lock().as_deref() {
            counts.0 += usize::from(receiving.memory.is_some());
            counts.1 += usize::from(receiving.spread.is_some());
        }
    }
    counts
}

async fn append(cluster: &Cluster, id: &str, bytes: &Bytes) -> crate::Result<()> {
    let (caller, name, registry) = (caller(), repository(), cluster.registry(1));
    let appended = registry.append_upload(&caller, &name, id, chunk(bytes));
    appended.await.map(drop)
}

#[tokio::test]
async fn uploads_beyond_the_pool_buffer_nothing_and_are_copied_at_their_end() {
    let options = RegistryOptions {
        upload_memory_bytes: 8 << 20,
        ..RegistryOptions::default()
    };
    let (cluster, mut uploads) = (Cluster::on_disk_with(2, 2, 2, options), Vec::new());
    for seed in 0..6 {
        let (id, blob) = (start(&cluster).await, pattern(3 * SMALL_BYTES, seed));
        append(&cluster, &id, &blob).await.unwrap();
        uploads.push((id, blob));
    }
    assert_eq!(streaming(&cluster), (3, 3));
    // The uploads without a reservation end first, while the others still hold theirs.
    for (id, blob) in uploads.iter().rev() {
        let (digest, registry) = (sha256(blob), cluster.registry(1));
        registry
            .finish_upload(&caller(), &repository(), id, &digest, empty())
            .await
            .unwrap();
        assert_eq!(cluster.holders(&digest), [1, 2]);
        let copy = read(cluster.registry(2), &repository(), &digest).await;
        assert_eq!(copy.unwrap(), blob);
    }
}

#[tokio::test]
async fn an_upload_that_has_rested_continues_with_all_its_bytes() {
    let cluster = Cluster::on_disk(2, 2, 2);
    let (id, blob) = (start(&cluster).await, pattern(10 * SMALL_BYTES, 1));
    for (number, piece) in blob.chunks(2 * SMALL_BYTES).enumerate() {
        append(&cluster, &id, &blob.slice_ref(piece)).await.unwrap();
        let expected = (1, usize::from(number < 3));
        assert_eq!(streaming(&cluster), expected, "after {number} rests");
        cluster.registry(1).rest_uploads(Default::default()).await;
        assert_eq!(streaming(&cluster), (0, 0));
    }
    let (digest, registry) = (sha256(&blob), cluster.registry(1));
    registry
        .finish_upload(&caller(), &repository(), &id, &digest, empty())
        .await
        .unwrap();
    let copy = read(cluster.registry(2), &repository(), &digest).await;
    assert_eq!(copy.unwrap(), blob);
}

#[tokio::test]
async fn unfinished_uploads_cannot_fill_the_disk_under_a_quota() {
    let cluster = Cluster::on_disk(1, 1, 1);
    let quota = resource::put::<Quotas>(repository().as_str(), Quota { limit_bytes: 9 }, None);
    cluster.log.apply(quota.unwrap()).unwrap();
    let (blob, mut outcomes) = (pattern(40 << 20, 1), Vec::new());
    for _ in 0..2 {
        outcomes.push(append(&cluster, &start(&cluster).await, &blob).await);
    }
    assert_matches!(
        outcomes[..],
        [Ok(()), Err(RegistryError::Denied(_))],
        "{outcomes:?}"
    );
    let staged = cluster.nodes[0].blobs.staged_names().await;
    assert_eq!(staged.unwrap().len(), 1, "the refused upload is discarded");
}

fn annotations(count: usize) -> String {
    let pairs = Vec::from_iter((0..count).map(|number| format!(r#""{number}":"""#)));
    format!(r#","annotations":{{{}}}"#, pairs.join(","))
}

#[tokio::test]
async fn a_push_is_refused_beyond_the_limits_for_annotations() {
    let (cluster, config) = (Cluster::single(), pattern(10, 1));
    let registry = cluster.registry(1);
    push(registry, &repository(), &config).await.unwrap();
    let with_subject = |count| {
        let subject = descriptor(media_type::OCI_MANIFEST, b"a");
        let subject = subject.trim_end_matches('}');
        format!(r#","subject":{subject}{}}}"#, annotations(count))
    };
    for (extra, limit) in [
        (annotations(1024), None),
        (annotations(1025), Some("1024")),
        (with_subject(65_536), None),
        (with_subject(65_537), Some("65536")),
    ] {
        let body = image(&config, &[], &extra);
        let error = put(registry, &repository(), &by_tag("v1"), &body)
            .await
            .err();
        let text = error.map(|error| error.to_string());
        assert_eq!(
            text.as_ref().and_then(|text| text.rsplit(' ').next()),
            limit
        );
    }
}

#[tokio::test]
async fn a_page_of_referrers_ends_at_its_size_in_memory() {
    let (cluster, config) = (Cluster::single(), pattern(10, 1));
    let (registry, name) = (cluster.registry(1), repository());
    push(registry, &name, &config).await.unwrap();
    for number in 0..40 {
        let subject = descriptor(media_type::OCI_MANIFEST, b"a");
        let extra = format!(r#","n":{number},"subject":{subject}{}"#, annotations(1024));
        let body = image(&config, &[], &extra);
        let reference = Reference::Digest(sha256(&body));
        put(registry, &name, &reference, &body).await.unwrap();
    }
    let (mut after, mut pages) = (None, Vec::new());
    while pages.is_empty() || after.is_some() {
        let (caller, subject) = (caller(), sha256(b"a"));
        let page = registry.referrers(&caller, &name, &subject, None, after.as_ref());
        let page = page.await.unwrap().value;
        after = page
            .items
            .last()
            .map(|last| last.digest)
            .filter(|_| page.more);
        pages.push(page.items.len());
    }
    assert_eq!(pages, [30, 10]);
}
