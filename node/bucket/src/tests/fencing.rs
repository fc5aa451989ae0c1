//! Of all nodes that have a cluster's state, only one history writes to its bucket.

use std::assert_matches;

use super::*;

#[tokio::test(start_paused = true)]
async fn a_node_that_was_killed_gets_its_bucket_back() {
    let fixture = Fixture::default();
    drop(Node::start(&fixture, fixture.log()).await);
    let restarted = Node::start(&fixture, fixture.log()).await;
    assert_eq!(restarted.ownership(), Ownership::Own);
    assert!(restarted.holds_lease().await);
}

#[tokio::test(start_paused = true)]
async fn a_copy_is_fenced_and_cannot_claim_from_a_running_original() {
    let fixture = Fixture::default();
    let original = Node::start(&fixture, fixture.log()).await;
    // Started at once, it knows the latest heartbeat too.
    let copy = Node::start(&fixture, Arc::new(fixture.copy_of_log())).await;
    assert_eq!(copy.ownership(), Ownership::Fenced);
    assert_matches!(copy.0.claim().await, Err(BucketError::Fenced));
    assert_matches!(copy.0.take_over().await, Err(BucketError::Live(_)));
    assert_eq!(original.ownership(), Ownership::Own);
    assert!(original.holds_lease().await);
}

#[tokio::test(start_paused = true)]
async fn an_older_disk_stays_fenced_until_it_claims_and_then_fences_the_original() {
    let fixture = Fixture::default();
    let original = Node::start(&fixture, fixture.log()).await;
    let key = push(&fixture, "lost").await;
    let older = Arc::new(fixture.copy_of_log());
    fixture.pass(SETTLE_SECONDS).await;
    drop(original);
    remove(&fixture, &key).await;

    let copy = Node::start(&fixture, older).await;
    assert_eq!(copy.ownership(), Ownership::Fenced);
    copy.0.take_over().await.unwrap();
    fixture.pass(SETTLE_SECONDS).await;
    assert_eq!(copy.damaged(), 1, "a claim checks the objects");

    let returned = Node::start(&fixture, fixture.log()).await;
    assert_eq!(returned.ownership(), Ownership::Fenced);
    assert_eq!(copy.ownership(), Ownership::Own);
    assert!(copy.holds_lease().await);
}

#[tokio::test(start_paused = true)]
async fn a_damaged_owner_object_is_not_absent_and_a_claim_replaces_it() {
    for damage in Damage::ALL {
        let fixture = Fixture::default();
        drop(Node::start(&fixture, fixture.log()).await);
        let other = Arc::new(fixture.copy_of_log());
        damage.inflict(&fixture, "argosy/owner").await;
        let node = Node::start(&fixture, fixture.log()).await;
        let refusal = node.0.claim().await.unwrap_err().to_string();
        assert!(refusal.contains("bucket claim"), "{damage:?}: {refusal}");
        assert!(load(&fixture, Load::Automatic).await.is_err());
        node.0.take_over().await.unwrap();
        assert_eq!(
            Node::start(&fixture, other).await.ownership(),
            Ownership::Fenced
        );
        assert!(node.holds_lease().await);
        node.stop_and_load(&fixture).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_claim_has_taken_effect_when_it_returns() {
    let fixture = Fixture::default();
    let node = Node::start(&fixture, fixture.log()).await;
    let text = String::from_utf8(read(&fixture, "argosy/owner").await.to_vec()).unwrap();
    let foreign =
        format!("other\n{}", text.lines().last().unwrap()).replace(&node.0.session, "gone");
    for (owner, refusal) in [
        (&*foreign, "another cluster"),
        ("junk", "corrupt"),
        ("", "corrupt"),
    ] {
        write(&fixture, "argosy/owner", owner.to_owned().into()).await;
        assert!(
            node.0
                .claim()
                .await
                .unwrap_err()
                .to_string()
                .contains(refusal)
        );
        node.0.take_over().await.unwrap();
        assert!(node.holds_lease().await && node.status().waiting_nodes.is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn a_restore_that_only_holds_the_lease_changes_nothing_else_and_can_give_it_back() {
    let fixture = Fixture::default();
    Node::start(&fixture, fixture.log()).await.stop().await;
    let (keys, owner) = (
        fixture.objects.keys("").await,
        read(&fixture, "argosy/owner").await,
    );
    let (restoring, work) = (
        bucket(&fixture, Fixture::default().log(), Upkeep::default()),
        Shutdown::new(),
    );
    restoring.start_holding(&work);
    Box::pin(restoring.load(Load::Complete, &mut Loaded(0)))
        .await
        .unwrap();
    let second = load(&fixture, Load::Complete).await;
    assert_matches!(second, Err(BucketError::Live(_)));
    work.close_and_wait(Duration::from_secs(1)).await.unwrap();
    restoring
        .take_hold()
        .await
        .unwrap()
        .give_back()
        .await
        .unwrap();
    assert_eq!(fixture.objects.keys("").await, keys);
    assert_eq!(read(&fixture, "argosy/owner").await, owner);
    assert_eq!(
        Node::start(&fixture, fixture.log()).await.ownership(),
        Ownership::Own
    );
}
