//! Manifests without a tag: which ones are collected.

use oci::Reference;

use super::fixture::*;
use super::gc::{HOUR_MS, at_once, blobs_of, delete_manifest, run};
use crate::gc::{Candidate, RepositoryPattern, UntaggedRule};

#[tokio::test]
async fn untagged_manifests_go_only_where_asked_and_never_what_is_needed() {
    let mut options = at_once();
    options.gc.untagged = vec![UntaggedRule {
        pulled_within_ms: metadata::pulls::IN_USE_MS,
        pattern: RepositoryPattern::parse("team/a*").unwrap(),
        min_age_ms: HOUR_MS,
        only_referrers: false,
    }];
    let cluster = Cluster::with_options(1, 1, 1, options);
    let registry = cluster.registry(1);
    let mut bodies = Vec::new();
    for name in [repository(), other_repository()] {
        let old = push_image(registry, &name, "v1", 1).await;
        let child = push_image(registry, &name, "v2", 2).await;
        let list = index(&[&child], "");
        put(registry, &name, &by_tag("list"), &list).await.unwrap();
        let subject = descriptor(oci::media_type::OCI_MANIFEST, &child);
        let [config, layer] = blobs_of(2);
        let referrer = image(&config, &[&layer], &format!(r#","subject":{subject}"#));
        let by_digest = Reference::Digest(sha256(&referrer));
        put(registry, &name, &by_digest, &referrer).await.unwrap();
        for text in ["v1", "v2"] {
            registry
                .delete_tag(&caller(), &name, &tag(text), Default::default())
                .await
                .unwrap();
        }
        bodies.push((name, old, vec![child, list, referrer]));
    }
    assert_eq!(run(&cluster).await.collected_manifests, 0, "too young");
    let listed = registry.gc_candidates(None, 100).await.unwrap();
    let untagged = listed.items.iter().filter(|item| {
        matches!(item, Candidate::Untagged { unneeded, .. } if unneeded.repository == repository())
    });
    assert_eq!((untagged.count(), listed.items.len()), (1, 1));
    cluster.log.advance_ms(HOUR_MS).unwrap();
    let round = run(&cluster).await;
    assert_eq!((round.collected_manifests, round.purged_manifests), (1, 1));
    for (name, old, needed) in bodies {
        let by_digest = Reference::Digest(sha256(&old));
        let found = registry.manifest(&caller(), &name, &by_digest).await;
        assert_eq!(found.is_ok(), name == other_repository(), "{name}");
        for body in needed {
            let by_digest = Reference::Digest(sha256(&body));
            let found = registry.manifest(&caller(), &name, &by_digest).await;
            assert_eq!(found.unwrap().value.1, body);
        }
    }
}

#[tokio::test]
async fn signatures_go_after_their_image_and_others_stay() {
    let mut options = at_once();
    options.gc.untagged = vec![UntaggedRule {
        pulled_within_ms: metadata::pulls::IN_USE_MS,
        pattern: RepositoryPattern::parse("*").unwrap(),
        min_age_ms: HOUR_MS,
        only_referrers: true,
    }];
    let cluster = Cluster::with_options(1, 1, 1, options);
    let registry = cluster.registry(1);
    let name = repository();
    let signed = push_image(registry, &name, "v1", 1).await;
    let elsewhere = push_image(registry, &other_repository(), "v1", 3).await;
    push_image(registry, &name, "v2", 2).await;
    let [config, layer] = blobs_of(2);
    let mut signatures = Vec::new();
    for subject in [&signed, &elsewhere] {
        let subject = descriptor(oci::media_type::OCI_MANIFEST, subject);
        let body = image(&config, &[&layer], &format!(r#","subject":{subject}"#));
        let by_digest = Reference::Digest(sha256(&body));
        put(registry, &name, &by_digest, &body).await.unwrap();
        signatures.push(by_digest);
    }
    delete_manifest(&cluster, &signed).await;
    assert_eq!(run(&cluster).await.collected_manifests, 0, "too young");
    cluster.log.advance_ms(HOUR_MS).unwrap();
    assert_eq!(run(&cluster).await.collected_manifests, 1);
    let mut found = Vec::new();
    for signature in &signatures {
        found.push(registry.manifest(&caller(), &name, signature).await.is_ok());
    }
    // What the second one refers to was never in this repository.
    assert_eq!(found, [false, true]);
}
