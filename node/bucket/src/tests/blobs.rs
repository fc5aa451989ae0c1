//! Damaged objects are found, and a failure of the store is never taken for one.

use std::sync::atomic::Ordering;

use metadata::bucket::{Damaged, Versions};
use metadata::resource::{self, SINGLETON};
use replication::error::PeerError;
use replication::objects::ObjectHolder as _;

use super::*;

/// With these blobs, once the bucket is in use.
async fn started(fixture: &Fixture, upkeep: Upkeep, contents: &[&str]) -> (Node, Vec<String>) {
    let (node, mut keys) = (Node::spawn(fixture, fixture.log(), upkeep), Vec::new());
    fixture.pass(2).await;
    for content in contents {
        keys.push(push(fixture, content).await);
    }
    (node, keys)
}

#[tokio::test(start_paused = true)]
async fn a_scrub_goes_past_each_kind_of_damage_and_clears_what_comes_back() {
    let (fixture, contents) = (Fixture::default(), ["a", "b", "c", "d", "e"]);
    let (node, keys) = started(&fixture, Upkeep::default(), &contents).await;
    for (damage, key) in Damage::ALL.iter().zip(&keys) {
        damage.inflict(&fixture, key).await;
    }
    node.0.start_scrub();
    fixture.pass(5).await;
    let scrub = node.status().scrub.unwrap();
    assert_eq!((node.damaged(), scrub.blobs), (3, 5));
    assert!(scrub.ended_unix_ms > 0);

    fixture.objects.set_rotten(&keys[2], false);
    fixture.pass(SETTLE_SECONDS).await;
    assert_eq!(node.damaged(), 2, "an unreadable object is tried again");
    for at in 0..2 {
        write(&fixture, &keys[at], contents[at].into()).await;
    }
    node.0.check_sizes(None).await.unwrap();
    assert_eq!(node.damaged(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_scrub_that_is_requested_during_another_reads_everything_again() {
    // One object a second.
    let upkeep = Upkeep {
        scrub_bytes_per_second: 64 << 10,
        ..Upkeep::default()
    };
    let (fixture, contents) = (Fixture::default(), ["a", "b", "c", "d", "e", "f", "g", "h"]);
    let (node, keys) = started(&fixture, upkeep, &contents).await;
    node.0.start_scrub();
    fixture.pass(4).await;
    for key in &keys {
        Damage::Corrupt.inflict(&fixture, key).await;
    }
    node.0.start_scrub();
    fixture.pass(30).await;
    assert_eq!(node.damaged(), 8);
}

#[tokio::test(start_paused = true)]
async fn an_unreadable_object_is_absent_for_a_pull_and_for_a_push() {
    for offset_bytes in [0, 1] {
        let fixture = Fixture::default();
        let (node, keys) = started(&fixture, Upkeep::default(), &["a"]).await;
        Damage::Unreadable.inflict(&fixture, &keys[0]).await;
        let fetched = node.0.fetch(&Images::digest("a"), offset_bytes).await;
        assert!(matches!(fetched, Err(PeerError::Absent { .. })));
        fixture.pass(2).await;
        assert_eq!(node.damaged(), 1);
    }
}

/// A pull, a check, a scrub and new checkpoints, while the given calls fail. Returns the number of calls.
async fn work_through(outage: Outage, failing: std::ops::Range<u64>) -> u64 {
    let fixture = Fixture::default();
    let (node, _) = started(&fixture, Upkeep::default(), &["a", "b"]).await;
    let first = fixture.objects.calls();
    fixture
        .objects
        .fail(outage, first + failing.start..first + failing.end);
    drop(node.0.fetch(&Images::digest("a"), 0).await);
    drop(node.0.check_sizes(None).await);
    node.0.start_scrub();
    let is_done = || {
        let marks = node
            .0
            .look(|view| resource::list::<Damaged>(view, "", None, 1));
        assert!(marks.unwrap().is_empty(), "{outage:?} at {failing:?}");
        let has_ended = node
            .status()
            .scrub
            .is_some_and(|one| one.blobs == 2 && one.ended_unix_ms > 0);
        has_ended
            && node.0.scrub_requests.load(Ordering::Relaxed) == 0
            && fixture.objects.calls() >= first + failing.end
    };
    for seconds in 0.. {
        assert!(seconds < 300, "{outage:?} at {failing:?}");
        if is_done() {
            break;
        }
        fixture.pass(1).await;
    }
    let calls = fixture.objects.calls() - first;
    node.stop_and_load(&fixture).await;
    calls
}

#[tokio::test(start_paused = true)]
async fn no_outage_at_any_call_counts_as_loss_or_breaks_the_journal() {
    let calls = work_through(Outage::Down, 0..0).await;
    assert!(calls > 10, "{calls}");
    for outage in Outage::ALL {
        for (call, length) in (0..calls).flat_map(|call| [(call, 1), (call, 9)]) {
            work_through(outage, call..call + length).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_check_takes_a_listing_and_one_request_for_each_missing_object() {
    let (fixture, contents) = (
        Fixture::default(),
        Vec::from_iter((0..600).map(|n| n.to_string())),
    );
    let contents = Vec::from_iter(contents.iter().map(String::as_str));
    let (node, keys) = started(&fixture, Upkeep::default(), &contents).await;
    remove(&fixture, &keys[0]).await;
    write(&fixture, &keys[599], "short".into()).await;
    let before = fixture.objects.calls();
    node.0.check_sizes(None).await.unwrap();
    assert_eq!(node.damaged(), 2);
    assert!(fixture.objects.calls() - before < 10);
}

#[tokio::test(start_paused = true)]
async fn scheduled_scrubs_read_within_their_budget() {
    let upkeep = Upkeep {
        scrub_bytes_per_month: 2 * (64 << 10),
        ..Upkeep::default()
    };
    let fixture = Fixture::default();
    let (node, _) = started(&fixture, upkeep, &["a", "b", "c"]).await;
    let after = async |days| {
        fixture.jump(fixture::DAY * days);
        fixture.pass(2).await;
        let scrub = node.status().scrub.unwrap();
        (
            scrub.blobs,
            scrub.resumes_unix_ms > 0,
            scrub.ended_unix_ms > 0,
        )
    };
    assert_eq!(after(14).await, (2, true, false));
    assert_eq!(after(29).await, (2, true, false));
    // It ends the pass, and the next one gets the rest of the month's budget.
    assert_eq!(after(1).await, (1, true, false));
    node.0.start_scrub();
    assert_eq!(after(0).await, (3, false, true));
}

#[tokio::test(start_paused = true)]
async fn versions_are_noticed_and_so_is_their_expiry() {
    let fixture = Fixture::default();
    let (node, _) = started(&fixture, Upkeep::default(), &[]).await;
    let do_expire = async || {
        node.0.watch_versions().await.unwrap();
        let known = node
            .0
            .look(|view| resource::get::<Versions>(view, SINGLETON));
        known.unwrap().map(|known| known.body.do_expire)
    };
    assert_eq!(do_expire().await, None);
    fixture.objects.start_versions();
    assert_eq!([do_expire().await, do_expire().await], [Some(false); 2]);
    fixture.objects.start_versions();
    assert_eq!(do_expire().await, Some(true));
}
