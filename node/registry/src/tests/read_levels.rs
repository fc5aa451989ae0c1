//! How new answers are at each level, on a node that is behind, cut off, or no longer a member.

mod stalled;

use std::assert_matches;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use metadata::ids::NodeId;
use metadata::log::LogError;
use metadata::memory::MemoryView;
use oci::Page;
use runtime::Age as _;
use storage::blob::MemoryBlobs;

use super::fixture::*;
use crate::{
    Bounds, Caller, Lag, ReadLevel, ReadOptions, ReadWish, RegistryError, RegistryOptions, Result,
};

const LEVELS: [ReadLevel; 3] = [
    ReadLevel::Linearizable,
    ReadLevel::Bounded,
    ReadLevel::Local,
];

/// A node whose state stands still while another one goes on.
struct Behind {
    cluster: Cluster,
    log: Arc<LaggingLog>,
}

impl Behind {
    fn new(reads: ReadOptions) -> Behind {
        let options = RegistryOptions {
            reads,
            ..RegistryOptions::default()
        };
        let mut cluster = Cluster::with_options(1, 1, 1, options);
        let log = LaggingLog::new(cluster.log.on_node(NodeId(2)));
        let node = cluster.assemble(NodeId(2), log.clone(), Arc::new(MemoryBlobs::new()));
        cluster.nodes.push(node);
        Behind { cluster, log }
    }

    /// Moves the tag `v1` through the other node.
    async fn push(&self, seed: u64) -> Bytes {
        push_image(self.cluster.registry(1), &repository(), "v1", seed).await
    }

    async fn tag(&self, caller: &Caller, text: &str) -> Result<Bytes> {
        let reference = by_tag(text);
        let registry = self.cluster.registry(2);
        let found = registry.manifest(caller, &repository(), &reference).await;
        found.map(|found| found.value.1)
    }

    fn barriers(&self) -> u64 {
        self.log.barriers.load(Ordering::Relaxed)
    }

    fn lose_quorum(&self) {
        self.cluster.log.set_failure(Some(LogError::QuorumLost));
    }

    fn asked(&self) -> u64 {
        let counts = self.cluster.registry(2).read_counts();
        counts.iter().map(|count| count.asked).sum()
    }
}

pub(super) fn wishing(level: ReadLevel) -> Caller {
    Caller {
        wish: Some(ReadWish {
            level,
            max_age: None,
            max_entries: None,
        }),
        ..caller()
    }
}

fn within(max_age: Duration, max_entries: u64) -> Caller {
    Caller {
        wish: Some(ReadWish {
            level: ReadLevel::Bounded,
            max_age: Some(max_age),
            max_entries: Some(max_entries),
        }),
        ..caller()
    }
}

fn lag(caller: &Caller) -> Lag {
    caller.seen.lag().expect("an answer that may be behind")
}

fn is_unavailable<T>(answer: &Result<T>) -> bool {
    matches!(answer, Err(RegistryError::Unavailable(_)))
}

const MINUTE: Duration = Duration::from_secs(60);

#[tokio::test]
async fn a_local_read_asks_nobody_and_says_how_far_it_is_behind() {
    let behind = Behind::new(ReadOptions::default());
    let old = behind.push(1).await;
    behind.log.freeze();
    let new = behind.push(2).await;
    let local = wishing(ReadLevel::Local);
    assert_eq!(behind.tag(&local, "v1").await.unwrap(), old);
    let seen = local.seen.revision().unwrap();
    let missing = behind.cluster.applied().0 - seen.0;
    assert!(missing > 0);
    let never_told = Lag {
        age: None,
        entries: Some(missing),
    };
    assert_eq!((lag(&local), behind.barriers()), (never_told, 0));
    let strict = wishing(ReadLevel::Linearizable);
    assert_eq!(behind.tag(&strict, "v1").await.unwrap(), new);
    assert_eq!((strict.seen.lag(), behind.barriers()), (None, 1));
    behind.lose_quorum();
    let local = wishing(ReadLevel::Local);
    assert_eq!(behind.tag(&local, "v1").await.unwrap(), new);
    assert!(lag(&local).age.is_some_and(|age| age < MINUTE));
    assert_eq!(lag(&local).entries, Some(0));
}

#[tokio::test]
async fn what_is_missing_is_asked_for_at_every_level() {
    for level in LEVELS {
        let behind = Behind::new(ReadOptions::default());
        behind.log.freeze();
        let body = behind.push(1).await;
        assert_eq!(behind.tag(&wishing(level), "v1").await.unwrap(), body);
        assert_eq!(behind.barriers(), 1, "{level:?}");
        let who = wishing(level);
        let none = behind.tag(&who, "v2").await;
        assert_matches!(none, Err(RegistryError::ManifestUnknown { .. }));
        // The refusal, too, says of when it is.
        assert_eq!(who.seen.lag().is_some(), level != ReadLevel::Linearizable);
        let registry = behind.cluster.registry(2);
        behind.lose_quorum();
        assert!(is_unavailable(&behind.tag(&wishing(level), "v2").await));
        let who = wishing(level);
        let first = Page::default();
        let tags = registry.tags(&who, &other_repository(), &first).await;
        assert!(is_unavailable(&tags), "{level:?}");
        let digest = sha256(b"nowhere");
        let blob = registry.blob_info(&who, &repository(), &digest).await;
        assert!(is_unavailable(&blob), "{level:?}");
    }
}

#[tokio::test]
async fn a_bounded_read_asks_when_its_bounds_do_not_hold() {
    let behind = Behind::new(ReadOptions::default());
    let old = behind.push(1).await;
    // Nobody told this node yet of when its state is.
    assert_eq!(behind.tag(&within(MINUTE, 1_000), "v1").await.unwrap(), old);
    assert_eq!((behind.barriers(), behind.asked()), (1, 1));
    behind.log.freeze();
    let new = behind.push(2).await;
    let loose = within(MINUTE, 1_000);
    assert_eq!(behind.tag(&loose, "v1").await.unwrap(), old);
    assert_eq!((behind.barriers(), behind.asked()), (1, 1));
    let entries = lag(&loose).entries.unwrap();
    let edge = within(MINUTE, entries);
    assert_eq!(behind.tag(&edge, "v1").await.unwrap(), old);
    let beyond = within(MINUTE, entries - 1);
    assert_eq!(behind.tag(&beyond, "v1").await.unwrap(), new);
    assert_eq!((behind.barriers(), behind.asked()), (2, 2));
    assert_eq!(lag(&beyond).entries, Some(0));
    let any = within(Duration::from_millis(u64::MAX), u64::MAX);
    assert_eq!(behind.tag(&any, "v1").await.unwrap(), new);
    assert_eq!(behind.barriers(), 2);
    // Nothing is this new, so it always asks.
    let now = within(Duration::ZERO, 1_000);
    assert_eq!(behind.tag(&now, "v1").await.unwrap(), new);
    assert_eq!(behind.barriers(), 3);
}

#[tokio::test]
async fn without_a_quorum_bounded_reads_end_with_their_bound_and_blobs_a_while_later() {
    const BOUND: Duration = Duration::from_millis(500);
    let behind = Behind::new(ReadOptions::default());
    let body = behind.push(1).await;
    let digest = sha256(&pattern(100, 1));
    let registry = behind.cluster.registry(2);
    let start = runtime::now();
    registry.catalog(&caller(), &Page::default()).await.unwrap();
    behind.lose_quorum();
    loop {
        match behind.tag(&within(BOUND, 0), "v1").await {
            Ok(bytes) => assert_eq!(bytes, body),
            Err(RegistryError::Unavailable(LogError::QuorumLost)) => break,
            Err(error) => panic!("{error}"),
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    assert!(start.age() >= BOUND, "{:?}", start.age());
    // What the strictest level serves, a weaker one does not refuse.
    for caller in [within(BOUND, 0), wishing(ReadLevel::Linearizable)] {
        let info = registry.blob_info(&caller, &repository(), &digest).await;
        assert_eq!(info.unwrap().value.size_bytes, 100);
        assert!(lag(&caller).age.is_some_and(|age| age >= BOUND));
    }
    let local = wishing(ReadLevel::Local);
    assert_eq!(behind.tag(&local, "v1").await.unwrap(), body);
}

/// A blob is asked for twice when the first question had no answer; what the second one found is not behind.
#[tokio::test]
async fn only_what_nobody_confirmed_is_behind() {
    let behind = Behind::new(ReadOptions::default());
    behind.push(1).await;
    let registry = behind.cluster.registry(2);
    let known = sha256(&pattern(100, 1));
    let found = registry.blob_info(&caller(), &repository(), &known).await;
    assert_eq!(found.unwrap().value.size_bytes, 100);
    behind.log.freeze();
    behind.push(2).await;
    let late = sha256(&pattern(100, 2));
    for (digest, is_behind) in [(known, true), (late, false)] {
        behind.log.failing.store(1, Ordering::Relaxed);
        let who = caller();
        let found = registry.blob_info(&who, &repository(), &digest).await;
        assert_eq!(found.unwrap().value.size_bytes, 100);
        assert_eq!(who.seen.lag().is_some(), is_behind, "{digest}");
    }
}

#[tokio::test]
async fn bounded_reads_that_come_in_keep_the_state_fresh() {
    let behind = Behind::new(ReadOptions::default());
    let old = behind.push(1).await;
    let (bound, start) = (Duration::from_secs(6), runtime::now());
    assert_eq!(behind.tag(&within(bound, 1_000), "v1").await.unwrap(), old);
    behind.log.freeze();
    let new = behind.push(2).await;
    eventually("the background asks", || async {
        behind.tag(&within(bound, 1_000), "v1").await.unwrap() == new
    })
    .await;
    let asked = (behind.barriers(), behind.asked());
    // Who comes when the bound is over has to ask.
    assert!(asked == (2, 1) || start.age() > bound, "{asked:?}");
}

#[tokio::test]
async fn the_operator_decides_whether_a_request_may_be_content_with_less() {
    for (level, allows_weaker, barriers) in [
        (ReadLevel::Linearizable, true, 0),
        (ReadLevel::Linearizable, false, 1),
        (ReadLevel::Local, false, 0),
    ] {
        let behind = Behind::new(ReadOptions {
            level,
            allows_weaker,
            ..ReadOptions::default()
        });
        behind.push(1).await;
        behind.tag(&wishing(ReadLevel::Local), "v1").await.unwrap();
        assert_eq!(behind.barriers(), barriers, "{level:?} {allows_weaker}");
        let strict = wishing(ReadLevel::Linearizable);
        behind.tag(&strict, "v1").await.unwrap();
        assert_eq!(behind.barriers(), barriers + 1, "stricter is always given");
    }
    let configured = ReadOptions {
        level: ReadLevel::Bounded,
        bounds: Bounds {
            age: MINUTE,
            entries: 0,
        },
        allows_weaker: false,
        ..ReadOptions::default()
    };
    let behind = Behind::new(configured);
    behind.push(1).await;
    for _ in 0..3 {
        let who = caller();
        behind.tag(&who, "v1").await.unwrap();
        assert!(who.seen.lag().is_some());
    }
    assert_eq!(behind.barriers(), 1);
}

#[tokio::test]
async fn what_the_caller_knows_of_is_in_the_answer_at_every_level() {
    for level in LEVELS {
        let behind = Behind::new(ReadOptions::default());
        behind.push(1).await;
        behind.log.freeze();
        let new = behind.push(2).await;
        let informed = Caller {
            min_revision: Some(behind.cluster.applied()),
            ..wishing(level)
        };
        assert_eq!(behind.tag(&informed, "v1").await.unwrap(), new, "{level:?}");
        behind.log.freeze();
        behind.push(3).await;
        behind.lose_quorum();
        let informed = Caller {
            min_revision: Some(behind.cluster.applied()),
            ..wishing(level)
        };
        assert!(is_unavailable(&behind.tag(&informed, "v1").await));
    }
}

#[tokio::test]
async fn a_node_that_is_no_member_or_has_no_state_answers_nothing_alone() {
    for level in [ReadLevel::Bounded, ReadLevel::Local] {
        let behind = Behind::new(ReadOptions::default());
        behind.push(1).await;
        let registry = behind.cluster.registry(2);
        let first = Page::default();
        // An empty list would be a lie of a node that waits to be added.
        behind.log.freeze_at(MemoryView::new());
        let catalog = registry.catalog(&wishing(level), &first).await.unwrap();
        assert_eq!(catalog.value.body, r#"{"repositories":["team/app"]}"#);
        assert_eq!(behind.barriers(), 1);
        behind.log.is_removed.store(true, Ordering::Relaxed);
        behind.lose_quorum();
        let catalog = registry.catalog(&wishing(level), &first).await;
        assert!(is_unavailable(&catalog), "{level:?}");
        for caller in [caller(), wishing(level)] {
            let digest = sha256(&pattern(100, 1));
            let blob = registry.blob_info(&caller, &repository(), &digest).await;
            assert!(is_unavailable(&blob), "{level:?}");
        }
    }
}

#[tokio::test]
async fn at_tags_only_present_digests_skip_the_quorum() {
    let node = Behind::new(ReadOptions {
        level: ReadLevel::Tags,
        bounds: Bounds {
            age: PATIENCE * 9,
            entries: 1_000,
        },
        ..ReadOptions::default()
    });
    let by_digest = async |caller: &Caller, body: &[u8]| {
        let reference = oci::Reference::Digest(sha256(body));
        node.cluster
            .registry(2)
            .manifest(caller, &repository(), &reference)
            .await
            .map(|_| caller.seen.lag())
    };
    let old = node.push(1).await;
    assert_eq!(
        by_digest(&caller(), &old).await.unwrap(),
        None,
        "nothing has confirmed its state yet"
    );
    node.log.freeze();
    let new = node.push(2).await;
    assert!(by_digest(&caller(), &old).await.unwrap().is_some());
    assert_eq!(node.tag(&caller(), "v1").await.unwrap(), new);
    node.log.freeze();
    let newest = node.push(3).await;
    assert_eq!(by_digest(&caller(), &newest).await.unwrap(), None);
    node.lose_quorum();
    assert_eq!(node.tag(&caller(), "v1").await.unwrap(), newest);
    assert_matches!(
        by_digest(&caller(), b"unknown").await,
        Err(RegistryError::Unavailable(_))
    );
}
