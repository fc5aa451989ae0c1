//! A node that has a quorum, and cannot apply what a read needs.

use metadata::log::Behind as Why;

use super::*;

const STALLED: Why = Why::Stalled(Duration::from_secs(5));

fn pull() -> Caller {
    let caller = caller();
    caller.seen.note_pull();
    caller
}

/// It was current `age` ago, and misses a move of `v1`. Returns the old manifest.
async fn behind(reads: ReadOptions, why: Why, age: Duration) -> (Behind, Bytes) {
    let node = Behind::new(reads);
    let old = node.push(1).await;
    node.cluster.registry(2).confirmed.at(runtime::now() - age);
    node.log.freeze();
    node.push(2).await;
    *node.log.behind.lock().unwrap() = Some(why);
    (node, old)
}

fn at(level: ReadLevel) -> ReadOptions {
    ReadOptions {
        level,
        ..ReadOptions::default()
    }
}

#[tokio::test]
async fn pulls_fall_back_for_a_minute_in_a_stall_and_without_limit_after_an_outage() {
    let (young, old) = (MINUTE / 4, MINUTE);
    for (level, why, age, serves_pulls, serves_others) in [
        (ReadLevel::Tags, STALLED, young, true, false),
        (ReadLevel::Available, STALLED, young, true, false),
        (ReadLevel::Tags, STALLED, old, false, false),
        (ReadLevel::Tags, Why::AfterOutage, old, true, true),
        (ReadLevel::Linearizable, STALLED, young, false, false),
        (
            ReadLevel::Linearizable,
            Why::AfterOutage,
            young,
            false,
            false,
        ),
    ] {
        let (node, manifest) = behind(at(level), why, age).await;
        for (caller, is_served) in [(pull(), serves_pulls), (caller(), serves_others)] {
            let found = node.tag(&caller, "v1").await;
            if is_served {
                assert_eq!(found.unwrap(), manifest);
                assert!(lag(&caller).age >= Some(age));
            } else {
                assert!(is_unavailable(&found), "{level:?} {why:?} {age:?}");
            }
        }
        assert_eq!(node.cluster.registry(2).serves_stale_reads(), serves_pulls);
    }
}

#[tokio::test]
async fn the_age_limit_a_minimum_revision_and_the_quorum_for_a_404_still_hold() {
    for why in [STALLED, Why::AfterOutage] {
        let (node, _) = behind(at(ReadLevel::Tags), why, MINUTE / 4).await;
        assert!(is_unavailable(&node.tag(&pull(), "unknown").await));
        let newest = Caller {
            min_revision: Some(node.cluster.applied()),
            ..pull()
        };
        assert!(is_unavailable(&node.tag(&newest, "v1").await));

        let limited = ReadOptions {
            available_age: Some(MINUTE / 6),
            ..at(ReadLevel::Tags)
        };
        let (node, _) = behind(limited, why, MINUTE / 4).await;
        assert!(is_unavailable(&node.tag(&pull(), "v1").await));
    }
}

#[tokio::test]
async fn a_node_that_was_never_current_does_not_serve_what_it_replays() {
    let node = Behind::new(at(ReadLevel::Tags));
    node.push(1).await;
    node.log.freeze();
    *node.log.behind.lock().unwrap() = Some(Why::AfterOutage);
    assert!(is_unavailable(&node.tag(&pull(), "v1").await));
    assert!(!node.cluster.registry(2).serves_stale_reads());
}
