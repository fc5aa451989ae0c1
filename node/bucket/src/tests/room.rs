//! A full bucket can be freed, and a sweep says what it leaves.

use std::assert_matches;

use fixture::{Fault, Operation};

use super::*;

async fn with_garbage(fixture: &Fixture, size_bytes: usize) -> (Node, String) {
    let node = Node::start(fixture, fixture.log()).await;
    let ticket = keys::ticket_of(&push(fixture, "kept").await).unwrap();
    let key = keys::named(&Images::digest("old"), ticket);
    write(fixture, &key, vec![0; size_bytes].into()).await;
    (node, key)
}

fn failing(node: &Node) -> Vec<String> {
    let jobs = node
        .1
        .jobs()
        .list()
        .into_iter()
        .filter(|job| job.is_failing);
    jobs.filter_map(|job| Some(job.last_error?.1)).collect()
}

#[tokio::test(start_paused = true)]
async fn a_full_bucket_refuses_blobs_keeps_its_lease_and_is_freed() {
    let fixture = Fixture::default();
    let (node, _) = with_garbage(&fixture, 9 << 20).await;
    fixture.objects.leave_room(0).await;
    fixture.pass(2 * SETTLE_SECONDS).await;
    assert_matches!(node.0.require_writable().await, Err(BucketError::Full));
    assert_eq!(failing(&node), [BucketError::Full.to_string()]);

    let sweep = node.0.sweep_now().await.unwrap();
    assert_eq!(
        (sweep.deleted_objects, sweep.deleted_bytes, &*sweep.error),
        (1, 9 << 20, "")
    );
    node.0.require_writable().await.unwrap();
    fixture.pass(5).await;
    assert_eq!(failing(&node), [""; 0]);
    assert_eq!(fixture.objects.keys("reserve").await.len(), 1);
    node.stop_and_load(&fixture).await;
}

#[tokio::test(start_paused = true)]
async fn a_sweep_that_frees_too_little_says_that_pushes_are_refused() {
    let fixture = Fixture::default();
    let (node, _) = with_garbage(&fixture, 3).await;
    fixture.objects.leave_room(0).await;
    fixture.pass(2 * SETTLE_SECONDS).await;
    let sweep = node.0.sweep_now().await.unwrap();
    assert_eq!((sweep.deleted_objects, sweep.refuses_pushes), (1, true));
}

#[tokio::test(start_paused = true)]
async fn what_a_sweep_has_left_fails_a_job_and_goes_once_deletes_work() {
    let fixture = Fixture::default();
    let (node, key) = with_garbage(&fixture, 3).await;
    fixture.objects.inject(Some(Fault {
        operation: Operation::Delete,
        outage: Outage::Denied,
        prefixes: vec![key.clone()],
        min_bytes: 0,
        times: u64::MAX,
    }));
    assert_eq!(node.0.sweep_now().await.unwrap().left_objects, 1);
    fixture.pass(150).await;
    assert!(failing(&node).concat().contains("failed to delete"));
    fixture.objects.inject(None);
    fixture.pass(150).await;
    assert_eq!(failing(&node), [""; 0]);
    assert!(fixture.objects.keys(&key).await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn nothing_is_deleted_without_a_heartbeat_or_the_journals_consent() {
    for operation in [Operation::Put, Operation::Delete] {
        let fixture = Fixture::default();
        let (node, key) = with_garbage(&fixture, 3).await;
        fixture.objects.inject(Some(Fault {
            operation,
            outage: Outage::Full,
            prefixes: vec![String::new()],
            min_bytes: 0,
            times: u64::MAX,
        }));
        let sweep = node.0.sweep_now().await.unwrap();
        assert_eq!((sweep.deleted_objects, sweep.left_bytes), (0, 3));
        // The journal cannot be inspected here, so an object that is left after a refused write may still be needed.
        let removable = (operation == Operation::Delete).then(|| format!("s3://memory/{key}"));
        assert_eq!(sweep.left, Vec::from_iter(removable));
        assert_eq!(sweep.refuses_pushes, operation == Operation::Put);
        assert_eq!(fixture.objects.keys(&key).await.len(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn an_object_that_is_put_back_stops_being_lost_by_itself() {
    for damage in Damage::ALL {
        let fixture = Fixture::default();
        let node = Node::start(&fixture, fixture.log()).await;
        let key = push(&fixture, "blob").await;
        damage.inflict(&fixture, &key).await;
        replication::objects::ObjectHolder::suspect(&*node.0, Images::digest("blob"));
        fixture.pass(30).await;
        assert_eq!(node.damaged(), 1, "{damage:?}");
        write(&fixture, &key, "blob".into()).await;
        fixture.objects.set_rotten(&key, false);
        fixture.pass(2 * SETTLE_SECONDS).await;
        assert_eq!(node.damaged(), 0, "{damage:?}");
    }
}
