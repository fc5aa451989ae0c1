//! Tests the order of scans, the back-off after failures, and what a rescan writes to the log.

use super::super::pending::next_scan_ms;
use super::super::results::{own_result, store_command};
use super::super::trivy::ScanError;
use super::super::worker::with_failure;
use super::*;

#[tokio::test(start_paused = true)]
async fn an_image_that_somebody_waits_for_goes_before_pushes_and_the_backlog() {
    let (site, mut queue) = (Site::new(), Queue::default());
    for number in 0..10 {
        site.push("prod", number).await;
    }
    site.scan_next(&mut queue).await.unwrap();
    let pushed = site.push("prod", 10).await.digest;
    let awaited = site.push("prod", 11).await.digest;
    site.ensure("prod", awaited).await;
    assert_eq!(site.scan_next(&mut queue).await, Some(awaited));
    assert_eq!(site.scan_next(&mut queue).await, Some(pushed));
}

#[tokio::test(start_paused = true)]
async fn requests_are_served_in_their_order_however_many_there_are() {
    let (site, mut queue, mut requested) = (Site::new(), Queue::default(), Vec::new());
    for number in 0..150 {
        requested.push(site.push("unruled", number).await.digest);
        site.ensure("unruled", requested[number]).await;
    }
    for digest in requested {
        assert_eq!(site.scan_next(&mut queue).await, Some(digest));
    }
}

#[tokio::test(start_paused = true)]
async fn rescans_get_their_share_beside_any_other_work() {
    for work in ["requests", "pushes", "backlog"] {
        let (site, mut queue, mut old) = (Site::new(), Queue::default(), Vec::new());
        for number in 0..3 {
            old.push(site.push("prod", number).await.digest);
            site.record("prod", old[number], false);
            site.fixture.jump(Duration::from_secs(1));
        }
        if work != "backlog" {
            assert_eq!(site.scan_next(&mut queue).await, None);
        }
        for number in 3..QUEUED_MAX + 20 {
            let digest = site.push("prod", number).await.digest;
            if work == "requests" {
                site.ensure("prod", digest).await;
            }
        }
        // The rescans become due only after the other work has been queued.
        site.scan_next(&mut queue).await.unwrap();
        site.fixture.jump(DAY - Duration::from_millis(500));
        tokio::time::advance(Duration::from_secs(301)).await;
        let mut scanned = Vec::new();
        for _ in 0..12 {
            scanned.push(site.scan_next(&mut queue).await.unwrap());
        }
        scanned.retain(|digest| old.contains(digest));
        assert_eq!(scanned, old, "{work}");
    }
}

#[test]
fn only_the_images_own_failures_lengthen_the_time_until_the_retry() {
    let minutes = |interval_ms: u64, error: ScanError| {
        let rules = [Stored {
            name: "prod".to_owned(),
            created: metadata::ids::LogIndex(1),
            revision: metadata::ids::LogIndex(1),
            body: ScanRule {
                interval_ms,
                ..ScanRule::default()
            },
        }];
        let mut result = ScanResult::default();
        Vec::from_iter((0..100).map(|_| {
            result = with_failure(result.clone(), &error);
            next_scan_ms(&result, &rules).unwrap() / 60_000
        }))
    };
    let unscannable = || ScanError::Unscannable("too slow".to_owned());
    assert_eq!(
        minutes(3_600_000, unscannable())[..6],
        [5, 10, 20, 40, 60, 60]
    );
    assert_eq!(minutes(0, unscannable())[99], 24 * 60);
    assert_eq!(
        minutes(DAY_MS, ScanError::Failed("no database".to_owned())),
        [5; 100]
    );
}

#[tokio::test(start_paused = true)]
async fn a_rescan_writes_the_findings_only_if_they_have_changed() {
    let site = Site::new();
    let (prod, digest) = (name("prod"), site.push("prod", 0).await.digest);
    site.push("promoted", 0).await;
    let (key, images) = (image_name(&prod, &digest), &site.fixture.images);
    // Returns true if the stored findings were written again.
    let store = |scanned: &ScanResult| {
        let revision = || {
            resource::get::<ScanResults>(&images.log.snapshot(), &key)
                .unwrap()
                .map(|one| one.revision)
        };
        let (before, command) = (
            revision(),
            store_command(&images.log.snapshot(), &key, scanned.clone()),
        );
        images.apply(command.unwrap().unwrap());
        let view = images.log.snapshot();
        assert_eq!(
            own_result(&view, &prod, &digest).unwrap().as_ref(),
            Some(scanned)
        );
        assert_eq!(result(&view, &name("promoted"), &digest).unwrap(), *scanned);
        let counts = counts_of(&view, &prod, &digest).unwrap().unwrap().body;
        assert_eq!(
            (counts.scanned_unix_ms, &counts.error),
            (scanned.scanned_unix_ms, &scanned.error)
        );
        revision() != before
    };
    let scan = |time_ms: u64, findings: &str| ScanResult {
        scanned_unix_ms: time_ms,
        attempted_unix_ms: time_ms,
        database_unix_ms: time_ms,
        findings_digest: findings.to_owned(),
        ..ScanResult::default()
    };
    let failed = with_failure(scan(2, "a"), &ScanError::Unscannable("too slow".to_owned()));
    let written = [
        scan(1, "a"),
        scan(2, "a"),
        failed,
        scan(4, "a"),
        scan(5, "b"),
        scan(6, "b"),
    ]
    .map(|one| store(&one));
    assert_eq!(written, [true, false, false, false, true, false]);
}
