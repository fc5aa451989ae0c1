//! The metadata in the bucket survives damage, or a load says that it has not.

use std::assert_matches;

use super::*;

/// A node with two checkpoints, and two segments after the newer one.
async fn settled(fixture: &Fixture) -> Node {
    let node = Node::spawn(fixture, fixture.log(), Upkeep::default());
    fixture.pass(5).await;
    for tag in ["a", "b"] {
        fixture.push(tag);
        node.0.flush().await.unwrap();
    }
    assert_eq!(fixture.objects.keys("/state-").await.len(), 2);
    node
}

async fn newest(fixture: &Fixture, part: &str) -> String {
    fixture.objects.keys(part).await.pop().unwrap()
}

#[tokio::test(start_paused = true)]
async fn one_damaged_checkpoint_loses_nothing() {
    for (damage, at) in Damage::ALL.into_iter().flat_map(|one| [(one, 0), (one, 1)]) {
        let fixture = Fixture::default();
        let node = settled(&fixture).await;
        damage
            .inflict(&fixture, &fixture.objects.keys("/state-").await[at])
            .await;
        node.stop_and_load(&fixture).await;
    }
}

#[tokio::test(start_paused = true)]
async fn only_two_checkpoints_are_kept() {
    let fixture = Fixture::default();
    let node = settled(&fixture).await;
    let oldest = fixture.objects.keys("/state-").await.remove(0);
    fixture.jump(2 * fixture::DAY);
    fixture.pass(2 * SETTLE_SECONDS).await;
    let kept = fixture.objects.keys("/state-").await;
    assert!(kept.len() == 2 && !kept.contains(&oldest), "{kept:?}");
    Damage::Corrupt.inflict(&fixture, &kept[1]).await;
    node.stop_and_load(&fixture).await;
}

#[tokio::test(start_paused = true)]
async fn a_load_passes_a_damaged_segment_only_on_request() {
    for damage in Damage::ALL {
        let fixture = Fixture::default();
        let node = settled(&fixture).await;
        node.1.close_and_wait(Duration::from_secs(1)).await.unwrap();
        // Without a heartbeat after it, nothing says that a segment existed.
        node.0.flush().await.unwrap();
        node.0.beat(|_| {}).await.unwrap();
        damage
            .inflict(&fixture, &newest(&fixture, "/log-").await)
            .await;
        let owner = read(&fixture, "argosy/owner").await;
        let refused = load(&fixture, Load::Complete).await;
        assert_matches!(refused, Err(BucketError::Damaged(_)));
        assert_eq!(
            read(&fixture, "argosy/owner").await,
            owner,
            "the owner can come back"
        );
        assert!(!load(&fixture, Load::Partial).await.unwrap().0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_with_its_disk_writes_past_a_damaged_segment() {
    for damage in Damage::ALL {
        let fixture = Fixture::default();
        settled(&fixture).await.stop().await;
        damage
            .inflict(&fixture, &newest(&fixture, "/log-").await)
            .await;
        let node = Node::spawn(&fixture, fixture.log(), Upkeep::default());
        fixture.push("after");
        node.stop_and_load(&fixture).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_running_node_writes_past_a_damaged_segment() {
    for damage in Damage::ALL {
        let fixture = Fixture::default();
        let node = settled(&fixture).await;
        let key = newest(&fixture, "/log-").await;
        // It has been read back by then, and must be read again.
        fixture.pass(2 * SETTLE_SECONDS).await;
        damage.inflict(&fixture, &key).await;
        fixture.pass(3 * SETTLE_SECONDS).await;
        // The older checkpoint must not need it either.
        Damage::Corrupt
            .inflict(&fixture, &newest(&fixture, "/state-").await)
            .await;
        node.stop_and_load(&fixture).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_long_log_is_read_back_a_few_segments_at_a_time() {
    let fixture = Fixture::default();
    let node = settled(&fixture).await;
    node.1.close_and_wait(Duration::from_secs(1)).await.unwrap();
    for number in 0..40 {
        fixture.push(&format!("v{number}"));
        node.0.flush().await.unwrap();
    }
    Damage::Corrupt
        .inflict(&fixture, &newest(&fixture, "/log-").await)
        .await;
    let checkpoints = fixture.objects.keys("/state-").await;
    for _ in 0..5 {
        node.0.compact_once().await.unwrap();
    }
    node.0.flush().await.unwrap();
    assert_eq!(fixture.objects.keys("/state-").await, checkpoints);
    node.0.compact_once().await.unwrap();
    node.stop_and_load(&fixture).await;
}

#[tokio::test(start_paused = true)]
async fn no_outage_at_any_call_cuts_a_load_short() {
    let fixture = Fixture::default();
    settled(&fixture).await.stop().await;
    let before = fixture.objects.calls();
    let (_, index) = load(&fixture, Load::Complete).await.unwrap();
    let calls = fixture.objects.calls() - before;
    for outage in Outage::ALL {
        for (call, length) in (0..calls).flat_map(|call| [(call, 1), (call, 9)]) {
            let first = fixture.objects.calls() + call;
            fixture.objects.fail(outage, first..first + length);
            match load(&fixture, Load::Partial).await {
                Ok(loaded) => assert_eq!(loaded, (true, index), "{outage:?} at {call}"),
                Err(error) => assert_matches!(
                    error,
                    BucketError::Store(_),
                    "{outage:?} at {call}: {error}"
                ),
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_bucket_that_goes_back_in_time_is_noticed_and_written_again() {
    let fixture = Fixture::default();
    let node = settled(&fixture).await;
    let (keys, owner) = (
        fixture.objects.keys("").await,
        read(&fixture, "argosy/owner").await,
    );
    push(&fixture, "late").await;
    fixture.pass(15).await;
    assert_eq!(node.0.facts().unwrap().history.rolled_back_unix_ms, 0);
    for key in fixture
        .objects
        .keys("")
        .await
        .iter()
        .filter(|key| !keys.contains(key))
    {
        remove(&fixture, key).await;
    }
    write(&fixture, "argosy/owner", owner).await;
    fixture.pass(10).await;
    assert!(node.0.facts().unwrap().history.rolled_back_unix_ms > 0);
    assert_eq!(node.damaged(), 1);
    Damage::Corrupt
        .inflict(&fixture, &newest(&fixture, "/state-").await)
        .await;
    node.stop_and_load(&fixture).await;
}

#[tokio::test(start_paused = true)]
async fn a_load_notices_an_owner_object_that_is_older_than_the_metadata() {
    let fixture = Fixture::default();
    settled(&fixture).await.stop().await;
    let owner = read(&fixture, "argosy/owner").await;
    let restarted = Node::spawn(&fixture, fixture.log(), Upkeep::default());
    fixture.pass(20).await;
    fixture.push("late");
    let index = restarted.stop().await;
    write(&fixture, "argosy/owner", owner).await;
    let refused = load(&fixture, Load::Automatic).await;
    assert_matches!(refused, Err(BucketError::RolledBack));
    assert!(load(&fixture, Load::Partial).await.unwrap().1 >= index);
}

#[tokio::test(start_paused = true)]
async fn a_rollback_of_one_heartbeat_is_noticed_also_by_a_checkpoint() {
    let fixture = Fixture::default();
    let node = settled(&fixture).await;
    node.1.close_and_wait(Duration::from_secs(1)).await.unwrap();
    let owner = read(&fixture, "argosy/owner").await;
    node.0.beat(|_| {}).await.unwrap();
    write(&fixture, "argosy/owner", owner).await;
    node.0.rewrite_journal().await.unwrap();
    assert!(node.0.facts().unwrap().history.rolled_back_unix_ms > 0);
    // The checkpoint that was under way may have gone back too, so it does not count.
    assert_eq!(fixture.objects.keys("/state-").await.len(), 2 + 3);
}

#[tokio::test(start_paused = true)]
async fn a_load_takes_the_prefix_from_a_cluster_that_saved_nothing() {
    let fixture = Fixture::default();
    settled(&fixture).await.stop().await;
    let text = String::from_utf8(read(&fixture, "argosy/owner").await.to_vec()).unwrap();
    let discarded = format!("discarded\n{}", text.lines().last().unwrap());
    write(&fixture, "argosy/owner", discarded.into()).await;
    let next = bucket(&fixture, fixture.log(), Upkeep::default());
    assert_matches!(next.claim().await, Err(BucketError::Foreign(_)));
    Box::pin(next.load(Load::Complete, &mut Loaded(0)))
        .await
        .unwrap();
    next.claim().await.unwrap();
    assert!(
        !read(&fixture, "argosy/owner")
            .await
            .starts_with(b"discarded")
    );
}

#[tokio::test(start_paused = true)]
async fn a_replaced_object_is_in_the_journal_at_once() {
    let fixture = Fixture::default();
    let node = settled(&fixture).await;
    remove(&fixture, &push(&fixture, "blob").await).await;
    node.0.check_sizes(None).await.unwrap();
    fixture.pass(2).await;
    push(&fixture, "blob").await;
    let index = Numbers(fixture.log()).applied().0;
    fixture.pass(2).await;
    node.1.close_and_wait(Duration::from_secs(1)).await.unwrap();
    assert!(load(&fixture, Load::Complete).await.unwrap().1 >= index);
}

#[tokio::test(start_paused = true)]
async fn a_restart_makes_up_for_a_missing_fallback_and_a_missing_segment_has_the_blobs_checked() {
    let fixture = Fixture::default();
    settled(&fixture).await.stop().await;
    remove(&fixture, &fixture.objects.keys("/state-").await[0]).await;
    let node = Node::spawn(&fixture, fixture.log(), Upkeep::default());
    fixture.pass(20).await;
    assert_eq!(fixture.objects.keys("/state-").await.len(), 2);
    let key = push(&fixture, "blob").await;
    fixture.pass(2).await;
    for key in fixture
        .objects
        .keys(&format!("{}/log-", node.0.session))
        .await
        .iter()
        .chain([&key])
    {
        remove(&fixture, key).await;
    }
    fixture.pass(SETTLE_SECONDS).await;
    assert_eq!(node.damaged(), 1);
}
