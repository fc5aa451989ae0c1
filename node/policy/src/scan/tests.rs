//! Borrowed and outdated results. No worker runs: the tests record the scans.

use bytes::Bytes;
use fixture::{DAY, Fixture};
use futures::{StreamExt as _, stream};
use metadata::command::{Command, DeleteManifest};
use metadata::policy::ScanResults;
use oci::{Algorithm, Descriptor, MediaType, media_type};
use proto::admin::ImageVerdict;
use registry::content::{Destination as _, Document, Local};
use serde_json::{Value, json};

use super::due::QUEUED_MAX;
use super::queue::Queue;
use super::*;
use crate::{Options, Policies};

mod order;
mod refusals;

const CVE: &str = "CVE-2026-1";

struct Site {
    fixture: Fixture,
    policies: Policies,
}

fn name(text: &str) -> RepositoryName {
    RepositoryName::parse(text).unwrap()
}

impl Site {
    /// With a rule that scans `prod` daily, and blocks any finding.
    fn new() -> Site {
        let fixture = Fixture::default();
        let rule = ScanRule {
            interval_ms: DAY_MS,
            block: Some(Severity::Low.into()),
            ..ScanRule::default()
        };
        let rule = resource::put::<Scans>("prod", rule, None);
        fixture.images.apply(rule.unwrap());
        let local = Local {
            log: fixture.log(),
            registry: fixture.registry(),
            subject: String::new(),
        };
        let scanner = ScannerOptions {
            program: PathBuf::new(),
            arguments: Vec::new(),
            database: None,
            directory: PathBuf::new(),
            timeout: Duration::ZERO,
            parallel: 1,
            image_max_bytes: 0,
        };
        let policies = Policies {
            cache: fixture.cache(&local.registry),
            local,
            options: Options {
                retention_interval: Duration::ZERO,
                pull_interval: Duration::ZERO,
                scanner: Some(scanner),
            }
            .into(),
            clock: fixture.work.clock().clone(),
            gates: Default::default(),
            pulls: Default::default(),
            assumed: None,
        };
        Site { fixture, policies }
    }

    async fn put(&self, repository: &str, body: &Value) -> Descriptor {
        let document = Document::check(None, None, body.to_string().into()).unwrap();
        let local = &self.policies.local;
        local
            .put_manifest(&name(repository), &document, None)
            .await
            .unwrap();
        let size_bytes = document.body.len() as u64;
        Descriptor::new(document.media_type, document.digest, size_bytes)
    }

    /// All images share their config.
    async fn push(&self, repository: &str, number: usize) -> Descriptor {
        let bytes = Bytes::from_static(b"{}");
        let config = Descriptor::new(
            MediaType::parse(media_type::OCI_CONFIG).unwrap(),
            Digest::of(Algorithm::Sha256, &bytes),
            2,
        );
        let local = &self.policies.local;
        local
            .put_blob(
                &name(repository),
                &config,
                stream::iter([Ok(bytes)]).boxed(),
            )
            .await
            .unwrap();
        let body = json!({
            "schemaVersion": 2,
            "mediaType": media_type::OCI_MANIFEST,
            "config": config,
            "layers": [],
            "annotations": { "number": number.to_string() },
        });
        self.put(repository, &body).await
    }

    fn record(&self, repository: &str, digest: Digest, is_affected: bool) {
        let finding = Finding {
            id: CVE.to_owned(),
            severity: Severity::High.into(),
            ..Finding::default()
        };
        let result = ScanResult {
            scanned_unix_ms: self.fixture.now_ms(),
            attempted_unix_ms: self.fixture.now_ms(),
            findings: vec![finding; usize::from(is_affected)],
            counts: vec![0, 0, 0, u64::from(is_affected), 0],
            ..ScanResult::default()
        };
        let key = image_name(&name(repository), &digest);
        let images = &self.fixture.images;
        images.apply(resource::put::<ScanResults>(&key, result, None).unwrap());
        if resource::get::<Requests>(&images.log.snapshot(), &key)
            .unwrap()
            .is_some()
        {
            images.apply(resource::delete::<Requests>(&key, None));
        }
    }

    /// Takes the next image from the queue, and records a scan of it.
    async fn scan_next(&self, queue: &mut Queue) -> Option<Digest> {
        let next = self.policies.next_image(queue, &Default::default()).await;
        let (repository, digest) = next.unwrap()?;
        self.record(repository.as_str(), digest, false);
        Some(digest)
    }

    async fn awaits(&self, repository: &str, digest: Digest) -> bool {
        let name = name(repository);
        self.policies.awaits_scan(&name, digest).await.unwrap()
    }

    /// The first response to `scan wait`.
    async fn ensure(&self, repository: &str, digest: Digest) -> ImageVerdict {
        let name = name(repository);
        self.policies.ensure_scan(&name, digest).await.unwrap();
        self.policies
            .inspect_with_queue(&name, &Reference::Digest(digest))
            .await
            .unwrap()
    }

    fn found(&self, after: &str) -> (Vec<String>, String) {
        let page = affected(&self.fixture.images.log.snapshot(), CVE, after, |name| {
            name.as_str() != "hidden"
        })
        .unwrap();
        let names = page.images.into_iter().map(|image| image.repository);
        (names.collect(), page.next)
    }
}

fn is_queued(verdict: &ImageVerdict) -> bool {
    verdict.scans.iter().any(|scan| scan.state == "queued")
}

#[tokio::test(start_paused = true)]
async fn a_borrowed_result_admits_pulls_but_does_not_end_a_wait() {
    let site = Site::new();
    let digest = site.push("sandbox", 0).await.digest;
    site.record("sandbox", digest, false);
    site.push("prod", 0).await;
    site.push("unruled", 0).await;

    let verdict = site.ensure("prod", digest).await;
    assert!(is_queued(&verdict) && verdict.refusal.is_empty());
    assert!(site.awaits("prod", digest).await);
    assert!(!is_queued(&site.ensure("unruled", digest).await));
    assert!(!site.awaits("unruled", digest).await);

    site.record("prod", digest, true);
    let verdict = site.ensure("prod", digest).await;
    assert!(!is_queued(&verdict) && verdict.refusal.contains(CVE));
    assert!(!site.awaits("prod", digest).await);
}

#[tokio::test(start_paused = true)]
async fn a_borrower_awaits_the_rescan_of_its_lender() {
    let site = Site::new();
    let digest = site.push("sandbox", 0).await.digest;
    site.record("sandbox", digest, false);
    site.push("unruled", 0).await;
    let reference = Reference::Digest(digest);
    site.policies
        .request_scan(&name("sandbox"), &reference)
        .await
        .unwrap();
    assert!(site.awaits("unruled", digest).await);
    assert!(is_queued(&site.ensure("unruled", digest).await));
    site.record("sandbox", digest, true);
    assert!(!is_queued(&site.ensure("unruled", digest).await));
}

#[tokio::test(start_paused = true)]
async fn a_due_or_requested_rescan_is_awaited() {
    let site = Site::new();
    let digest = site.push("prod", 0).await.digest;
    site.record("prod", digest, false);
    site.fixture.jump(DAY);
    assert!(site.awaits("prod", digest).await);
    assert!(is_queued(&site.ensure("prod", digest).await));
    site.record("prod", digest, false);
    assert!(!site.awaits("prod", digest).await);

    let reference = Reference::Digest(digest);
    let policies = &site.policies;
    policies
        .request_scan(&name("prod"), &reference)
        .await
        .unwrap();
    assert!(site.awaits("prod", digest).await);
}

#[tokio::test(start_paused = true)]
async fn an_index_awaits_a_platform_that_its_verdict_has_no_room_for() {
    let site = Site::new();
    let mut platforms = Vec::new();
    for number in 0..40 {
        platforms.push(site.push("prod", number).await);
    }
    let body =
        json!({ "schemaVersion": 2, "mediaType": media_type::OCI_INDEX, "manifests": platforms });
    let index = site.put("prod", &body).await.digest;
    let last = platforms.pop().unwrap().digest;
    site.record("sandbox", last, false);
    for platform in &platforms {
        site.record("prod", platform.digest, false);
    }
    assert!(site.awaits("prod", index).await);
    assert!(is_queued(&site.ensure("prod", index).await));
    site.record("prod", last, false);
    assert!(!site.awaits("prod", index).await);
    assert!(!is_queued(&site.ensure("prod", index).await));
}

#[tokio::test(start_paused = true)]
async fn the_search_and_the_overview_list_borrowed_results() {
    let site = Site::new();
    let digest = site.push("staging", 0).await.digest;
    for repository in ["rescanned", "promoted", "hidden"] {
        site.push(repository, 0).await;
    }
    site.push("unrelated", 1).await;
    site.record("rescanned", digest, false);
    site.fixture.jump(DAY);
    site.record("staging", digest, true);
    assert_eq!(site.found("").0, ["promoted", "staging"]);
    let cursor = image_name(&name("promoted"), &digest);
    assert_eq!(site.found(&cursor).0, ["staging"]);

    // A deleted image still lends its result.
    site.fixture
        .images
        .apply(Command::DeleteManifest(DeleteManifest {
            repository: name("staging"),
            digest,
        }));
    assert_eq!(site.found("").0, ["promoted"]);
    let view = site.fixture.images.log.snapshot();
    let is_wanted = |name: &RepositoryName| name.as_str() != "hidden";
    let read = Overview::read(
        &view,
        &["*".parse().unwrap()],
        is_wanted,
        ToString::to_string,
    );
    let page = read.unwrap().page(&view, 0).unwrap();
    assert_eq!((page.images.len(), page.clean), (1, 1));
    assert_eq!(page.images[0].repository, "promoted");
}

#[tokio::test(start_paused = true)]
async fn a_page_of_the_search_may_end_among_the_borrowers_of_one_result() {
    let site = Site::new();
    let digest = site.push("a", 0).await.digest;
    site.record("a", digest, true);
    for number in 0..AFFECTED_PAGE {
        site.push(&format!("b{number:03}"), 0).await;
    }
    let (first, next) = site.found("");
    assert_eq!(first.len(), AFFECTED_PAGE);
    assert_eq!(site.found(&next), (vec!["b499".to_owned()], String::new()));
}

#[tokio::test(start_paused = true)]
async fn the_longest_overdue_images_are_scanned_first_and_the_backlog_counts_them_all() {
    let (site, mut digests) = (Site::new(), Vec::new());
    for number in 0..QUEUED_MAX + 2 {
        let digest = site.push("prod", number).await.digest;
        if number > 0 {
            site.record("prod", digest, false);
        }
        site.fixture.jump(Duration::from_secs(1));
        digests.push(digest);
    }
    site.push("uncovered", 0).await;
    site.fixture.jump(2 * DAY);
    let (mut queue, progress) = (Queue::default(), runtime::JobProgress::default());
    let backlog = || progress.backlog("scan of images");
    for (number, expected) in digests.iter().enumerate() {
        assert_eq!(
            site.scan_next(&mut queue).await,
            Some(*expected),
            "{number}"
        );
        queue.due.report(&progress);
        let left_bytes = backlog().map_or(0, |backlog| backlog.left_bytes);
        assert_eq!(left_bytes, 2 * (digests.len() - number - 1) as u64);
    }
    assert!(!queue.has_work());
}
