//! Tests of the order of repairs, and of their back-off.

use super::*;
use metadata::placement::Standing;
use oci::Algorithm;

fn digest(number: u32) -> Digest {
    Digest::of(Algorithm::Sha256, &number.to_be_bytes())
}

fn nodes(ids: &[u64]) -> Vec<NodeId> {
    ids.iter().copied().map(NodeId).collect()
}

fn missing(number: u32, holders: &[u64]) -> Missing {
    Missing {
        digest: digest(number),
        size_bytes: 1,
        rules: vec![RuleId::DEFAULT],
        holders: nodes(holders),
        live: holders.len(),
        is_referenced: true,
    }
}

fn situation(me: u64, up: &[u64], silent: &[u64], copies: u32) -> Situation {
    let others = nodes(up).into_iter().filter(|node| node.0 != me);
    let mut topology = Topology::default();
    topology.copies = copies;
    let standing = |node| (node, Standing::default());
    topology.nodes = nodes(up).into_iter().map(standing).collect();
    Situation {
        me: NodeId(me),
        topology,
        peers: others.filter(|node| !silent.contains(&node.0)).collect(),
    }
}

fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// What each of the nodes fetches at `at`, when all have seen it missing since 0.
fn fetched_by(blob: &Missing, up: &[u64], silent: &[u64], copies: u32, at: u64) -> Vec<u64> {
    up.iter()
        .copied()
        .filter(|me| {
            let mut planner = Planner::default();
            let situation = situation(*me, up, silent, copies);
            planner.plan(vec![blob.clone()], &situation, seconds(0));
            !planner
                .plan(vec![blob.clone()], &situation, seconds(at))
                .is_empty()
        })
        .collect()
}

#[test]
fn each_missing_copy_has_one_node_that_makes_it() {
    for number in 0..100 {
        let one = fetched_by(&missing(number, &[1, 2]), &[1, 2, 3, 4, 5], &[], 3, 10);
        assert_eq!(one.len(), 1);
        assert!(one[0] > 2, "a holder does not fetch");
        let two = fetched_by(&missing(number, &[1]), &[1, 2, 3, 4, 5], &[], 3, 10);
        assert_eq!(two.len(), 2);
    }
}

#[test]
fn nothing_is_fetched_at_first_sight_nor_when_there_are_enough() {
    let blob = missing(1, &[1, 2]);
    assert!(fetched_by(&blob, &[1, 2, 3], &[], 3, 1).is_empty());
    assert_eq!(fetched_by(&blob, &[1, 2, 3], &[], 3, 10), [3]);
    assert!(fetched_by(&blob, &[1, 2, 3], &[], 2, 10).is_empty());
    // With node 3 down there is no place for a third copy.
    assert!(fetched_by(&blob, &[1, 2], &[], 2, 10).is_empty());
}

#[test]
fn a_copy_that_came_and_is_lost_again_settles_anew() {
    let situation = situation(3, &[1, 2, 3], &[], 3);
    let (lost, other) = (missing(1, &[1, 2]), missing(2, &[1, 2]));
    let mut planner = Planner::default();
    planner.plan(vec![lost.clone()], &situation, seconds(0));
    planner.plan(vec![], &situation, seconds(1));
    let both = vec![lost, other];
    assert!(
        planner
            .plan(both.clone(), &situation, seconds(100))
            .is_empty()
    );
    assert_eq!(planner.plan(both, &situation, seconds(105)).len(), 2);
}

#[test]
fn a_silent_node_is_passed_over_and_an_idle_one_after_a_while() {
    for number in 0..20 {
        let blob = missing(number, &[1, 2]);
        let up = [1, 2, 3, 4];
        let first = fetched_by(&blob, &up, &[], 3, 10)[0];
        let other = if first == 3 { 4 } else { 3 };
        let seen = fetched_by(&blob, &up, &[first], 3, 10);
        assert!(seen.contains(&other));
        assert_eq!(fetched_by(&blob, &up, &[], 3, 70).len(), 2);
    }
}

#[test]
fn a_large_copy_has_the_time_of_a_slow_transfer() {
    let mut blob = missing(1, &[1, 2]);
    blob.size_bytes = 600 * SLOW_BYTES_PER_SECOND;
    let makers = |at| fetched_by(&blob, &[1, 2, 3, 4, 5], &[], 3, at).len();
    assert_eq!([10, 659, 660, 1_320].map(makers), [1, 1, 2, 3]);
}

/// Nodes that are busy for long do not all make the same copies.
#[test]
fn own_copies_come_first_and_those_of_others_from_their_end() {
    let up = [1, 2, 3, 4, 5];
    let blobs: Vec<Missing> = (0..60).map(|number| missing(number, &[1, 2])).collect();
    let planned = |me, at| -> Vec<Digest> {
        let (mut planner, situation) = (Planner::default(), situation(me, &up, &[], 3));
        planner.plan(blobs.clone(), &situation, seconds(0));
        let plan = planner.plan(blobs.clone(), &situation, seconds(at));
        plan.into_iter().map(|blob| blob.digest).collect()
    };
    let mut helped = Vec::new();
    for me in [3, 4, 5] {
        let (own, all) = (planned(me, 10), planned(me, 70));
        let (first, others) = all.split_at(own.len());
        assert_eq!(first, own);
        assert!(others.is_sorted_by(|one, next| one > next));
        helped.extend_from_slice(others);
    }
    helped.sort();
    let mut all: Vec<Digest> = blobs.iter().map(|blob| blob.digest).collect();
    all.sort();
    assert_eq!(helped, all, "each has one helper");
}

#[test]
fn the_most_endangered_come_first() {
    let situation = situation(9, &[1, 2, 9], &[], 3);
    let mut unreferenced = missing(3, &[1]);
    unreferenced.is_referenced = false;
    let blobs = vec![missing(1, &[1, 2]), unreferenced, missing(2, &[1])];
    let mut planner = Planner::default();
    planner.plan(blobs.clone(), &situation, seconds(0));
    let order: Vec<Digest> = planner
        .plan(blobs, &situation, seconds(10))
        .into_iter()
        .map(|blob| blob.digest)
        .collect();
    assert_eq!(order, [digest(2), digest(3), digest(1)]);
}

#[test]
fn failures_wait_ever_longer_up_to_64_minutes_and_a_success_forgets_them() {
    let situation = situation(3, &[1, 2, 3], &[], 3);
    let blob = missing(1, &[1, 2]);
    let mut planner = Planner::default();
    let mut now = seconds(0);
    planner.plan(vec![blob.clone()], &situation, now);
    now += SETTLE;
    for pause in [60, 120, 240, 480, 960, 1_920, 3_840, 3_840] {
        assert_eq!(planner.plan(vec![blob.clone()], &situation, now).len(), 1);
        planner.failed(&blob.digest, now);
        assert_eq!(planner.backed_off(now), 1);
        let early = now + seconds(pause) - Duration::from_millis(1);
        assert!(
            planner
                .plan(vec![blob.clone()], &situation, early)
                .is_empty()
        );
        now += seconds(pause);
    }
    planner.succeeded(&blob.digest);
    assert_eq!(planner.backed_off(now), 0);
}

#[test]
fn a_copy_that_comes_back_is_not_kept_waiting_by_failures_without_it() {
    let situation = situation(3, &[1, 2, 3], &[], 3);
    let mut planner = Planner::default();
    let mut plan = |blob: Missing, at: u64, fails: bool| {
        let planned = planner.plan(vec![blob.clone()], &situation, seconds(at));
        if fails {
            planner.failed(&blob.digest, seconds(at));
        }
        planned.len()
    };
    let (gone, back) = (missing(1, &[]), missing(1, &[1]));
    assert_eq!(plan(gone.clone(), 0, false), 0);
    for at in [5, 65, 185] {
        assert_eq!(plan(gone.clone(), at, true), 1);
    }
    assert_eq!(plan(gone, 190, false), 0, "it waits until 425");
    assert_eq!(plan(back.clone(), 200, false), 0);
    assert_eq!(plan(back.clone(), 205, true), 1);
    assert_eq!(plan(back, 210, false), 0, "that was no want of a source");
}

#[test]
fn memory_is_bounded() {
    let situation = situation(3, &[1, 2, 3], &[], 3);
    let mut planner = Planner::default();
    // What failed is remembered, but not all of it.
    for page in 0..5 {
        let now = seconds(u64::from(page));
        let blobs: Vec<Missing> = (0..4_096)
            .map(|number| missing(page * 4_096 + number, &[1]))
            .collect();
        planner.plan(blobs.clone(), &situation, now);
        for blob in &blobs {
            planner.failed(&blob.digest, now);
        }
    }
    assert_eq!(planner.known.len(), REMEMBERED);
    planner.plan(vec![missing(0, &[1])], &situation, seconds(10));
    assert!(planner.known.len() <= REMEMBERED);
}

/// A planner whose blob has reached the longest back-off at time zero.
fn backed_off(blob: &Missing, situation: &Situation) -> Planner {
    let mut planner = Planner::default();
    planner.plan(vec![blob.clone()], situation, seconds(0));
    for _ in 0..=6 {
        planner.failed(&blob.digest, seconds(0));
    }
    planner
}

#[test]
fn a_holder_that_is_reachable_again_ends_the_back_off() {
    let (blob, up) = (missing(1, &[1, 2]), [1, 2, 3]);
    let mut planner = backed_off(&blob, &situation(3, &up, &[1, 2], 3));
    let mut planned = |silent: &[u64], at| {
        let situation = situation(3, &up, silent, 3);
        planner
            .plan(vec![blob.clone()], &situation, seconds(at))
            .len()
    };
    assert_eq!(planned(&[1, 2], 90), 0);
    assert_eq!(planned(&[1], 100), 0);
    assert_eq!(planned(&[1], 105), 1);
}

#[test]
fn failures_of_the_node_do_not_lengthen_the_pause() {
    let (blob, situation) = (missing(1, &[1, 2]), situation(3, &[1, 2, 3], &[], 3));
    let mut planner = Planner::default();
    planner.plan(vec![blob.clone()], &situation, seconds(0));
    for minute in 1..10 {
        let now = FIRST_PAUSE * minute;
        assert_eq!(planner.plan(vec![blob.clone()], &situation, now).len(), 1);
        planner.postpone(&blob.digest, now);
        assert_eq!(planner.backed_off(now), 1);
    }
}

#[test]
fn a_recovery_gives_every_blob_one_early_attempt() {
    let (blob, situation) = (missing(1, &[1, 2]), situation(3, &[1, 2, 3], &[], 3));
    let mut planner = backed_off(&blob, &situation);
    planner.retry_all(seconds(100));
    assert_eq!(
        planner
            .plan(vec![blob.clone()], &situation, seconds(160))
            .len(),
        1
    );
    planner.failed(&blob.digest, seconds(160));
    assert_eq!(planner.backed_off(seconds(3_900)), 1);
}
