//! Nodes on a log and a store in memory, under a paused clock.

mod blobs;
mod faults;
mod fencing;
mod journal;
mod live;
mod room;

use std::io;

use bytes::Bytes;
use fixture::{Fixture, Outage};
use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryStreamExt as _};
use metadata::command::{CommitBlob, OpenTickets, TicketKind};
use metadata::ids::{LogIndex, NodeId};
use metadata::testing::images::Images;
use object_store::ObjectStoreExt as _;
use proto::log::Segment;

use super::*;

/// Longer than a lease, and than the checks around it.
const SETTLE_SECONDS: u64 = 60;

/// A state is its index, and so is an entry.
struct Numbers(Arc<dyn MetadataLog>);

impl Numbers {
    fn applied(&self) -> LogIndex {
        log::read(&*self.0, |view| Ok::<_, ViewError>(view.applied())).unwrap()
    }
}

#[async_trait::async_trait]
impl Replica for Numbers {
    async fn entries_after(&self, index: LogIndex) -> io::Result<Option<Vec<Bytes>>> {
        let entries = (index.0 + 1..=self.applied().0).map(|index| index.to_string().into());
        Ok(Some(entries.collect()))
    }

    async fn export_state(&self) -> io::Result<(LogIndex, BoxStream<'static, io::Result<Bytes>>)> {
        let state = format!("{} end", self.applied().0);
        Ok((self.applied(), stream::iter([Ok(state.into())]).boxed()))
    }
}

/// The index that a load has reached.
struct Loaded(u64);

#[async_trait::async_trait]
impl Loader for Loaded {
    async fn install(&mut self, state: BoxStream<'static, io::Result<Bytes>>) -> io::Result<()> {
        let text = String::from_utf8(state.try_collect::<Vec<_>>().await?.concat()).unwrap();
        let index = text
            .strip_suffix(" end")
            .ok_or(io::ErrorKind::InvalidData)?;
        self.0 = index.parse().unwrap();
        Ok(())
    }

    async fn replay(&mut self, segment: Segment) -> io::Result<()> {
        assert!(segment.first_index <= self.0 + 1, "a gap after {}", self.0);
        self.0 = self
            .0
            .max(segment.first_index + segment.entries.len() as u64 - 1);
        Ok(())
    }
}

fn bucket(fixture: &Fixture, log: Arc<dyn MetadataLog>, upkeep: Upkeep) -> Arc<Bucket> {
    let options = BucketOptions {
        url: "s3://memory".to_owned(),
        ..BucketOptions::default()
    };
    let upkeep = Upkeep {
        replica: Some(Arc::new(Numbers(log.clone()))),
        ..upkeep
    };
    let store = Store::of(fixture.objects.client(), &options);
    Bucket::new(
        store,
        log,
        fixture.blobs.clone(),
        upkeep,
        fixture.work.clock().clone(),
    )
}

/// On an empty node: whether the journal was complete, and how far it led.
async fn load(fixture: &Fixture, load: Load) -> Result<(bool, u64)> {
    let (empty, mut loaded) = (Fixture::default().log(), Loaded(0));
    let bucket = bucket(fixture, empty, Upkeep::default());
    let is_complete = Box::pin(bucket.load(load, &mut loaded)).await?;
    Ok((is_complete, loaded.0))
}

/// A process that serves `log`, until it is dropped.
struct Node(Arc<Bucket>, Shutdown);

impl Node {
    fn spawn(fixture: &Fixture, log: Arc<dyn MetadataLog>, upkeep: Upkeep) -> Node {
        let work = Shutdown::with_clock(fixture.work.clock().clone());
        let bucket = bucket(fixture, log, upkeep);
        bucket.start(fixture::DAY, &work);
        Node(bucket, work)
    }

    async fn start(fixture: &Fixture, log: Arc<dyn MetadataLog>) -> Node {
        let node = Node::spawn(fixture, log, Upkeep::default());
        fixture.pass(SETTLE_SECONDS).await;
        node
    }

    fn ownership(&self) -> Ownership {
        *self.0.ownership.borrow()
    }

    async fn holds_lease(&self) -> bool {
        let read = self.0.store.owner().await.unwrap();
        read.unwrap().owner.is_held_by(&self.0.session)
    }

    fn status(&self) -> proto::admin::BucketStatus {
        self.0.look(status).unwrap()
    }

    fn damaged(&self) -> u64 {
        self.status().damaged_blobs
    }

    /// Crashes after a change was acknowledged, and returns its index.
    async fn stop(self) -> u64 {
        let index = Numbers(self.0.log.clone()).applied().0;
        self.0.flush().await.unwrap();
        // A dropped node would still take the steps that are due.
        self.1.close_and_wait(Duration::from_secs(1)).await.unwrap();
        index
    }

    async fn stop_and_load(self, fixture: &Fixture) {
        let index = self.stop().await;
        let (is_complete, loaded) = load(fixture, Load::Complete).await.unwrap();
        assert!(is_complete && loaded >= index, "{loaded} of {index}");
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.1.token().cancel();
    }
}

/// A blob that is only in the bucket. Returns its key.
async fn push(fixture: &Fixture, content: &str) -> String {
    let open = OpenTickets {
        kind: TicketKind::Upload,
        node: NodeId(1),
        count: 1,
        ttl_ms: 60_000,
    };
    let opened = fixture.images.apply(Command::OpenTickets(open));
    let Response::TicketsOpened { first: ticket, .. } = opened else {
        panic!("{opened:?}")
    };
    let digest = Images::digest(content);
    let key = keys::named(&digest, ticket);
    write(fixture, &key, content.to_owned().into()).await;
    fixture.images.apply(Command::CommitBlob(CommitBlob {
        ticket,
        repository: fixture.images.name.clone(),
        digest,
        size_bytes: content.len() as u64,
        holders: vec![NodeId::BUCKET],
        stragglers: 0,
    }));
    key
}

async fn read(fixture: &Fixture, key: &str) -> Bytes {
    let found = fixture.objects.memory.get(&key.into()).await;
    found.unwrap().bytes().await.unwrap()
}

async fn write(fixture: &Fixture, key: &str, bytes: Bytes) {
    let memory = &fixture.objects.memory;
    memory.put(&key.into(), bytes.into()).await.unwrap();
}

async fn remove(fixture: &Fixture, key: &str) {
    fixture.objects.memory.delete(&key.into()).await.unwrap();
}

/// What can happen to one object.
#[derive(Clone, Copy, Debug)]
enum Damage {
    Missing,
    Corrupt,
    Unreadable,
}

impl Damage {
    const ALL: [Damage; 3] = [Damage::Missing, Damage::Corrupt, Damage::Unreadable];

    async fn inflict(self, fixture: &Fixture, key: &str) {
        match self {
            Damage::Missing => remove(fixture, key).await,
            Damage::Corrupt => {
                let mut bytes = read(fixture, key).await.to_vec();
                *bytes.last_mut().unwrap() ^= 1;
                write(fixture, key, bytes.into()).await;
            }
            Damage::Unreadable => fixture.objects.set_rotten(key, true),
        }
    }
}
