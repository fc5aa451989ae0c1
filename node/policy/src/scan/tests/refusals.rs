//! Tests which images a scan rule refuses, and the events that are written when it begins to refuse them.

use metadata::event;
use oci::Tag;
use proto::resource::AllowedFinding;

use super::*;

fn set_rule(site: &Site, rule: ScanRule) {
    let rule = ScanRule {
        block: Some(Severity::Low.into()),
        ..rule
    };
    site.fixture
        .images
        .apply(resource::put::<Scans>("prod", rule, None).unwrap());
}

async fn tag(site: &Site, repository: &str, digest: Digest, tag: &str) {
    let (local, name) = (&site.policies.local, name(repository));
    let document =
        registry::content::Source::manifest(local, &name, &Reference::Digest(digest)).await;
    local
        .put_manifest(&name, &document.unwrap(), Some(&Tag::parse(tag).unwrap()))
        .await
        .unwrap();
}

/// Returns the tags of all `scan.refuse` events so far.
fn refused(site: &Site) -> Vec<String> {
    let view = site.fixture.images.log.snapshot();
    let page = event::after(&view, 0, usize::MAX, |one| {
        one.action == event::SCAN_REFUSAL
    })
    .unwrap();
    page.events
        .into_iter()
        .map(|one| format!("{}:{}", one.target, one.tags.join(",")))
        .collect()
}

/// Stores a result as the scan job does.
async fn store(site: &Site, repository: &str, digest: Digest, result: ScanResult) {
    let name = name(repository);
    site.policies
        .announce_result(&name, digest, &result)
        .await
        .unwrap();
    let put = resource::put::<ScanResults>(&image_name(&name, &digest), result, None);
    site.fixture.images.apply(put.unwrap());
}

fn affected(site: &Site) -> ScanResult {
    ScanResult {
        scanned_unix_ms: site.fixture.now_ms(),
        attempted_unix_ms: site.fixture.now_ms(),
        findings: vec![Finding {
            id: CVE.to_owned(),
            severity: Severity::High.into(),
            ..Finding::default()
        }],
        ..ScanResult::default()
    }
}

#[tokio::test(start_paused = true)]
async fn a_tag_gets_one_event_when_a_scan_makes_it_refused() {
    let site = Site::new();
    let platforms = [site.push("prod", 0).await, site.push("prod", 1).await];
    let body =
        json!({ "schemaVersion": 2, "mediaType": media_type::OCI_INDEX, "manifests": platforms });
    tag(&site, "prod", site.put("prod", &body).await.digest, "index").await;
    for platform in &platforms {
        site.record("prod", platform.digest, false);
    }
    for platform in platforms.iter().chain(&platforms) {
        store(&site, "prod", platform.digest, affected(&site)).await;
    }
    assert_eq!(refused(&site), ["prod:index"]);

    // This image was never pullable, because it was waiting for its first scan.
    let new = site.push("prod", 2).await.digest;
    tag(&site, "prod", new, "new").await;
    store(&site, "prod", new, affected(&site)).await;

    let lent = site.push("sandbox", 3).await.digest;
    site.record("sandbox", lent, false);
    tag(&site, "prod", site.push("prod", 3).await.digest, "borrowed").await;
    store(&site, "sandbox", lent, affected(&site)).await;
    assert_eq!(refused(&site), ["prod:index", "prod:borrowed"]);
}

#[tokio::test(start_paused = true)]
async fn rescans_that_fail_for_too_long_make_one_event() {
    let site = Site::new();
    let digest = site.push("prod", 0).await.digest;
    tag(&site, "prod", digest, "v1").await;
    site.record("prod", digest, false);
    let (scanned_unix_ms, mut counts) = (site.fixture.now_ms(), Vec::new());
    for _ in 0..4 {
        site.fixture.jump(DAY - Duration::from_secs(1));
        let failed = ScanResult {
            scanned_unix_ms,
            attempted_unix_ms: site.fixture.now_ms(),
            error: "no database".to_owned(),
            ..ScanResult::default()
        };
        store(&site, "prod", digest, failed).await;
        counts.push(refused(&site).len());
    }
    assert_eq!(counts, [0, 0, 1, 1]);
}

#[tokio::test(start_paused = true)]
async fn an_expired_allowance_makes_one_event_under_any_leader() {
    let site = Site::new();
    let allowed = AllowedFinding {
        id: CVE.to_owned(),
        until_unix_ms: site.fixture.now_ms() + DAY_MS,
    };
    set_rule(
        &site,
        ScanRule {
            allowed: vec![allowed],
            ..ScanRule::default()
        },
    );
    for (number, name) in ["clean", "allowed"].into_iter().enumerate() {
        let digest = site.push("prod", number).await.digest;
        tag(&site, "prod", digest, name).await;
        site.record("prod", digest, name == "allowed");
    }
    let mut idle = None;
    site.policies.announce_expiries(&mut idle).await.unwrap();
    assert!(refused(&site).is_empty());
    site.fixture.jump(DAY);
    site.policies.announce_expiries(&mut idle).await.unwrap();
    site.policies.announce_expiries(&mut None).await.unwrap();
    assert_eq!(refused(&site), ["prod:allowed"]);

    // An allowance that has expired before it is saved never let the tag be pulled.
    site.fixture.jump(DAY);
    site.policies.announce_expiries(&mut idle).await.unwrap();
    let allowed = vec![AllowedFinding {
        id: CVE.to_owned(),
        until_unix_ms: site.fixture.now_ms() - 1,
    }];
    set_rule(
        &site,
        ScanRule {
            allowed,
            ..ScanRule::default()
        },
    );
    site.policies.announce_expiries(&mut idle).await.unwrap();
    assert_eq!(refused(&site).len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_rule_can_ignore_unfixed_findings_but_not_omitted_ones() {
    let site = Site::new();
    set_rule(
        &site,
        ScanRule {
            ignores_unfixed: true,
            ..ScanRule::default()
        },
    );
    let digest = site.push("prod", 0).await.digest;
    for (fixed, omitted, refusal) in [
        ("", None, ""),
        ("1.1", None, CVE),
        ("", Some(Severity::Low), "too many findings"),
    ] {
        let mut result = affected(&site);
        (result.findings[0].fixed, result.omitted) = (fixed.to_owned(), omitted.map(Into::into));
        store(&site, "prod", digest, result).await;
        let verdict = site
            .policies
            .inspect(&name("prod"), &Reference::Digest(digest))
            .await
            .unwrap();
        assert_eq!(
            verdict.refusal.is_empty(),
            refusal.is_empty(),
            "{verdict:?}"
        );
        assert!(verdict.refusal.contains(refusal), "{verdict:?}");
        assert_eq!(verdict.scans[0].findings[0].is_allowed, fixed.is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn a_model_with_an_image_config_stays_refused_and_the_reason_names_the_rule() {
    let site = Site::new();
    let bytes = Bytes::from_static(br#"{"rootfs":{"type":"rootfs","diff_ids":[]}}"#);
    let config = Descriptor::new(
        MediaType::parse("application/vnd.docker.ai.model.config.v0.1+json").unwrap(),
        Digest::of(Algorithm::Sha256, &bytes),
        bytes.len() as u64,
    );
    let prod = name("prod");
    site.policies
        .local
        .put_blob(&prod, &config, stream::iter([Ok(bytes)]).boxed())
        .await
        .unwrap();
    let body = json!({ "schemaVersion": 2, "mediaType": media_type::OCI_MANIFEST, "config": config, "layers": [] });
    let digest = site.put("prod", &body).await.digest;
    let failed = ScanResult {
        error: "not a tar archive".to_owned(),
        is_unscannable: true,
        ..ScanResult::default()
    };
    store(&site, "prod", digest, failed).await;
    let refusal = site
        .policies
        .refusal_of(&prod, &Reference::Digest(digest), digest)
        .await;
    assert!(
        refusal
            .unwrap()
            .unwrap()
            .contains("replace the scan rule prod with")
    );
}

async fn is_pending(site: &Site, released: &[(&RepositoryName, Digest, &RepositoryName)]) -> bool {
    let refresh = site.policies.refresh_scans(released).await;
    refresh.unwrap().pending.is_some()
}

#[tokio::test(start_paused = true)]
async fn a_release_does_not_repeat_slow_failures_in_turn() {
    let (site, source, target) = (Site::new(), name("staging"), name("prod"));
    let digests = [
        site.push("staging", 0).await.digest,
        site.push("staging", 1).await.digest,
    ];
    let released = digests.map(|digest| (&source, digest, &target));
    for digest in digests {
        assert!(is_pending(&site, &released).await);
        site.fixture.jump(Duration::from_secs(300));
        let failed = ScanResult {
            attempted_unix_ms: site.fixture.now_ms(),
            error: "too slow".to_owned(),
            ..ScanResult::default()
        };
        store(&site, "staging", digest, failed).await;
        site.fixture.images.apply(resource::delete::<Requests>(
            &image_name(&source, &digest),
            None,
        ));
        site.fixture
            .jump(Duration::from_secs(if digest == digests[0] {
                100
            } else {
                1
            }));
    }
    let refresh = site.policies.refresh_scans(&released).await.unwrap();
    assert_eq!((refresh.pending, refresh.failures.len()), (None, 2));
    site.fixture.jump(Duration::from_secs(100));
    assert!(is_pending(&site, &released).await);
}

#[tokio::test(start_paused = true)]
async fn a_release_waits_until_its_request_is_deleted() {
    let (site, source, target) = (Site::new(), name("staging"), name("prod"));
    let digest = site.push("staging", 0).await.digest;
    let released = [(&source, digest, &target)];
    assert!(is_pending(&site, &released).await);
    store(&site, "staging", digest, affected(&site)).await;
    assert!(is_pending(&site, &released).await);
    site.record("staging", digest, false);
    assert!(!is_pending(&site, &released).await);
}
