//! Every kind of call fails in every way, for none, one, some or all objects, for a moment or for good.

use std::sync::atomic::Ordering;

use fixture::{Fault, Operation};
use metadata::ids::TicketId;
use oci::{Algorithm, Digest};
use replication::objects::ObjectHolder as _;

use super::*;

const BLOBS: usize = 12;
/// Longer than the tolerance of a job.
const WATCH_SECONDS: u64 = 80;
/// When every read fails, each job diagnoses the failure at every retry, and this store has no delays of its own.
const CALLS_MAX: u64 = 45 * WATCH_SECONDS;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Share {
    None,
    One,
    Some,
    /// Of the blobs.
    All,
    /// Only the writes of layers, as in a store that is nearly full.
    Large,
    WholeStore,
}

struct Scene {
    fixture: Fixture,
    node: Node,
    stored: Vec<(String, String)>,
    garbage: Vec<String>,
    /// What clients push, small and large.
    pushed: [(Digest, Bytes); 2],
}

impl Scene {
    async fn new(large: &(Digest, Bytes)) -> Scene {
        let (fixture, upkeep) = (
            Fixture::default(),
            Upkeep {
                trash_ttl_ms: 0,
                ..Upkeep::default()
            },
        );
        let node = Node::spawn(&fixture, fixture.log(), upkeep);
        fixture.pass(8).await;
        let (mut stored, mut garbage) = (Vec::new(), Vec::new());
        for content in (0..BLOBS).map(|number| format!("blob {number}")) {
            let key = push(&fixture, &content).await;
            let ticket = keys::ticket_of(&key).unwrap();
            garbage.push(keys::named(
                &Images::digest(&format!("old {content}")),
                ticket,
            ));
            stored.push((content, key));
        }
        let pushed = [(Images::digest("new"), "new".into()), large.clone()];
        for (digest, bytes) in &pushed {
            let mut staged = fixture.blobs.stage("new").await.unwrap();
            staged.append(bytes.clone()).await.unwrap();
            assert!(
                fixture
                    .blobs
                    .commit(staged, digest, TicketId::from_u64(1))
                    .await
                    .is_ok()
            );
        }
        Scene {
            fixture,
            node,
            stored,
            garbage,
            pushed,
        }
    }

    fn fault(&self, operation: Operation, outage: Outage, share: Share, times: u64) -> Fault {
        let objects = |count: usize| {
            let stored = self.stored.iter().map(|(_, key)| key).take(count);
            Vec::from_iter(stored.chain(self.garbage.iter().take(count)).cloned())
        };
        let prefixes = match share {
            Share::None => Vec::new(),
            Share::One => objects(1),
            Share::Some => objects(BLOBS - 2),
            Share::All | Share::Large => vec![keys::BLOBS.to_owned()],
            Share::WholeStore => vec![String::new()],
        };
        let min_bytes = if share == Share::Large { 1000 } else { 0 };
        Fault {
            operation,
            outage,
            prefixes,
            min_bytes,
            times,
        }
    }

    /// Whether all pushes and pulls work. One that reports success must have happened.
    async fn serves(&self, case: &str) -> bool {
        let (bucket, mut works) = (&self.node.0, true);
        for (digest, bytes) in &self.pushed {
            let (blob, ticket) = (
                self.fixture.blobs.open(digest).await,
                TicketId::from_u64(u64::MAX),
            );
            let key = keys::named(digest, ticket);
            if bucket.put(&blob.unwrap().unwrap(), ticket).await.is_ok() {
                assert!(read(&self.fixture, &key).await == *bytes, "{case}");
            } else {
                works = false;
            }
            remove(&self.fixture, &key).await;
        }
        for (content, _) in &self.stored {
            let Ok(fetched) = bucket.fetch(&Images::digest(content), 0).await else {
                works = false;
                continue;
            };
            let pieces: Vec<Bytes> = fetched.bytes.try_collect().await.unwrap();
            assert_eq!(pieces.concat(), content.as_bytes(), "{case}");
        }
        works
    }

    fn is_healthy(&self) -> bool {
        self.node.damaged() == 0 && self.node.1.jobs().list().iter().all(|job| !job.is_failing)
    }

    async fn recovers(&self, case: &str) {
        self.fixture.objects.inject(None);
        for seconds in 0.. {
            if self.is_healthy() && self.garbage_left().await == 0 {
                break;
            }
            assert!(seconds < 200, "{case}: it does not recover");
            self.fixture.pass(1).await;
        }
        assert!(
            self.serves(case).await,
            "{case}: healthy again, but it does not serve"
        );
    }

    async fn garbage_left(&self) -> usize {
        let keys = self.fixture.objects.keys(keys::BLOBS).await;
        self.garbage.iter().filter(|key| keys.contains(key)).count()
    }
}

async fn run(
    large: &(Digest, Bytes),
    operation: Operation,
    outage: Outage,
    share: Share,
    times: u64,
) {
    let case = &format!("{operation:?} {outage:?} for {share:?}, {times} times");
    let scene = Scene::new(large).await;
    let (fixture, objects) = (&scene.fixture, &scene.fixture.objects);
    for key in &scene.garbage {
        write(fixture, key, "old".into()).await;
    }
    objects.inject(Some(scene.fault(operation, outage, share, times)));
    let calls = objects.calls();
    scene.node.0.wants_walk.store(true, Ordering::Relaxed);
    scene.serves(case).await;
    fixture.pass(WATCH_SECONDS).await;
    let calls = objects.calls() - calls;
    assert!(calls < CALLS_MAX, "{case}: {calls} calls");

    if scene.is_healthy() {
        assert!(
            scene.serves(case).await,
            "{case}: healthy, but it does not serve"
        );
        let is_lost_response = (operation, outage) == (Operation::Delete, Outage::LostResponse);
        assert!(
            is_lost_response || scene.garbage_left().await == 0,
            "{case}: healthy with garbage"
        );
    } else {
        assert!(
            times > 3 && share != Share::None,
            "{case}: it stays unhealthy"
        );
    }
    let is_of_objects = operation == Operation::Get
        && share != Share::WholeStore
        && !matches!(outage, Outage::Throttled | Outage::Page);
    assert!(
        is_of_objects || scene.node.damaged() == 0,
        "{case}: an outage counts as loss"
    );
    if (operation, outage) == (Operation::Get, Outage::Down) && times > 3 && is_of_objects {
        let expected = match share {
            Share::One => 1,
            Share::Some => BLOBS - 2,
            Share::All => BLOBS,
            _ => 0,
        };
        assert_eq!(scene.node.damaged(), expected as u64, "{case}");
    }
    if operation == Operation::Delete && share == Share::One {
        assert!(
            scene.garbage_left().await <= 1,
            "{case}: one object holds up the others"
        );
    }

    scene.recovers(case).await;
}

async fn run_all(operation: Operation, shares: &[Share]) {
    let size_bytes = if operation == Operation::Multipart {
        upload::PART_BYTES + 1
    } else {
        2000
    };
    let bytes = Bytes::from(vec![7; usize::try_from(size_bytes).unwrap()]);
    let large = (Digest::of(Algorithm::Sha256, &bytes), bytes);
    run(&large, operation, Outage::Down, Share::None, u64::MAX).await;
    for outage in Outage::ALL {
        for (share, times) in shares
            .iter()
            .flat_map(|share| [(*share, 3), (*share, u64::MAX)])
        {
            Box::pin(run(&large, operation, outage, share, times)).await;
        }
    }
}

const OF_OBJECTS: [Share; 4] = [Share::One, Share::Some, Share::All, Share::WholeStore];

#[tokio::test(start_paused = true)]
async fn reads() {
    run_all(Operation::Get, &OF_OBJECTS).await;
}

#[tokio::test(start_paused = true)]
async fn listings() {
    run_all(Operation::List, &[Share::All, Share::WholeStore]).await;
}

#[tokio::test(start_paused = true)]
async fn writes() {
    run_all(
        Operation::Put,
        &[Share::Large, Share::All, Share::WholeStore],
    )
    .await;
}

#[tokio::test(start_paused = true)]
async fn multipart_uploads() {
    run_all(Operation::Multipart, &[Share::Large, Share::All]).await;
}

#[tokio::test(start_paused = true)]
async fn deletes() {
    run_all(Operation::Delete, &OF_OBJECTS).await;
}
