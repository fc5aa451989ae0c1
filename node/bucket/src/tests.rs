//! Fencing: of all nodes that have a cluster's state, only one history writes to its bucket.

use fixture::Fixture;
use metadata::bucket::Scrub;
use metadata::resource::{self, SINGLETON};

use super::*;

/// Longer than a lease, and than the checks around it.
const SETTLE_SECONDS: u64 = 60;

/// A process that serves `log`, until it is dropped.
struct Node(Arc<Bucket>, Shutdown);

impl Node {
    async fn start(fixture: &Fixture, log: Arc<dyn MetadataLog>) -> Node {
        let (store, clock) = (
            Store::in_memory(fixture.objects.clone()),
            fixture.work.clock(),
        );
        let bucket = Bucket::with_clock(
            store,
            log,
            fixture.blobs.clone(),
            Upkeep::default(),
            clock.clone(),
        );
        let work = Shutdown::with_clock(clock.clone());
        bucket.start(fixture::DAY, &work);
        fixture.pass(SETTLE_SECONDS).await;
        Node(bucket, work)
    }

    fn ownership(&self) -> Ownership {
        *self.0.ownership.borrow()
    }

    async fn holds_lease(&self) -> bool {
        let read = self.0.store.owner().await.unwrap();
        read.unwrap().owner.is_held_by(&self.0.session)
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.1.token().cancel();
    }
}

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
    assert!(matches!(copy.0.claim().await, Err(BucketError::Fenced)));
    assert!(matches!(
        copy.0.take_over().await,
        Err(BucketError::Live(_))
    ));
    assert_eq!(original.ownership(), Ownership::Own);
    assert!(original.holds_lease().await);
}

#[tokio::test(start_paused = true)]
async fn an_older_disk_stays_fenced_until_it_claims_and_then_fences_the_original() {
    let fixture = Fixture::default();
    let original = Node::start(&fixture, fixture.log()).await;
    let older = Arc::new(fixture.copy_of_log());
    fixture.pass(SETTLE_SECONDS).await;
    drop(original);

    let copy = Node::start(&fixture, older).await;
    assert_eq!(copy.ownership(), Ownership::Fenced);
    copy.0.take_over().await.unwrap();
    let scrub = copy.0.look(|view| resource::get::<Scrub>(view, SINGLETON));
    assert_eq!(
        scrub.unwrap().unwrap().body.started_unix_ms,
        fixture.now_ms()
    );
    fixture.pass(SETTLE_SECONDS).await;

    let returned = Node::start(&fixture, fixture.log()).await;
    assert_eq!(returned.ownership(), Ownership::Fenced);
    assert_eq!(copy.ownership(), Ownership::Own);
    assert!(copy.holds_lease().await);
}
