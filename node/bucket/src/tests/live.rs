//! A node whose store is a copy of the cluster's writes no blob there.

use std::assert_matches;

use metadata::profile::{FEATURE_LEVEL, NodeProfile};

use super::*;

async fn replicate(from: &Fixture, to: &Fixture) {
    for key in from.objects.keys("").await {
        write(to, &key, read(from, &key).await).await;
    }
}

fn follower(cluster: &Fixture, store: &Fixture) -> Node {
    let profile = NodeProfile {
        feature_level: FEATURE_LEVEL,
        ..NodeProfile::default()
    };
    cluster.images.log.register(NodeId(2), profile).unwrap();
    Node::spawn(
        store,
        Arc::new(cluster.images.log.on_node(NodeId(2))),
        Upkeep::default(),
    )
}

fn is_stale(node: &Node) -> bool {
    let mut jobs = node
        .1
        .jobs()
        .list()
        .into_iter()
        .filter(|job| job.is_failing);
    jobs.any(|job| {
        job.last_error
            .is_some_and(|(_, error)| error == BucketError::Stale.to_string())
    })
}

#[tokio::test(start_paused = true)]
async fn a_node_on_the_same_store_may_write_at_once() {
    let fixture = Fixture::default();
    let _leader = Node::start(&fixture, fixture.log()).await;
    let node = follower(&fixture, &fixture);
    node.0.require_writable().await.unwrap();
    fixture.pass(SETTLE_SECONDS).await;
    assert!(!is_stale(&node));
}

#[tokio::test(start_paused = true)]
async fn a_replica_is_refused_whether_it_follows_or_not_and_also_after_an_election() {
    for follows in [true, false] {
        let (fixture, replica) = (Fixture::default(), Fixture::default());
        let _leader = Node::start(&fixture, fixture.log()).await;
        replicate(&fixture, &replica).await;
        let node = follower(&fixture, &replica);
        assert_matches!(node.0.require_writable().await, Err(BucketError::Stale));
        for _ in 0..SETTLE_SECONDS {
            if follows {
                replicate(&fixture, &replica).await;
            }
            fixture.pass(1).await;
        }
        assert!(is_stale(&node), "{follows}");

        fixture.images.log.set_leader(NodeId(2));
        fixture.pass(SETTLE_SECONDS).await;
        assert!(is_stale(&node) && !node.holds_lease().await, "{follows}");
        node.0.take_over().await.unwrap();
        fixture.pass(SETTLE_SECONDS).await;
        assert!(!is_stale(&node) && node.holds_lease().await, "{follows}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_bucket_that_goes_back_in_time_for_all_stops_nobody() {
    let (fixture, earlier) = (Fixture::default(), Fixture::default());
    let _leader = Node::start(&fixture, fixture.log()).await;
    let node = follower(&fixture, &fixture);
    replicate(&fixture, &earlier).await;
    fixture.pass(SETTLE_SECONDS).await;
    replicate(&earlier, &fixture).await;
    assert_matches!(node.0.claim().await, Err(BucketError::Stale));
    fixture.pass(SETTLE_SECONDS).await;
    node.0.require_writable().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn the_status_names_the_address_that_the_members_use() {
    let fixture = Fixture::default();
    let node = Node::start(&fixture, fixture.log()).await;
    let mut moved = node.0.look(crate::in_use).unwrap().unwrap();
    moved.url = "s3://moved".to_owned();
    for member in node.0.look(metadata::query::nodes).unwrap() {
        let name = member.node.to_string();
        let put = metadata::resource::put::<crate::status::Reached>(&name, moved.clone(), None);
        node.0.propose(put.unwrap()).await.unwrap();
    }
    assert_eq!(node.0.look(crate::status).unwrap().url, moved.url);
}
