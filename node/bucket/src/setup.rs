//! Takes the bucket into use once every node can reach it, and keeps two clusters out of one prefix.

use std::sync::atomic::Ordering;
use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use metadata::ids::NodeId;
use metadata::log::LogError;
use metadata::placement::Topology;
use metadata::query;
use metadata::resource::{self, Kind, SINGLETON};
use metadata::view::{MetadataView, ViewError};
use object_store::{Error, ObjectStoreExt as _, PutMode};
use proto::admin::BucketStatus;
use proto::resource::BucketInUse;
use runtime::{Backoff, Job, Shutdown};
use tokio::time::timeout;

use crate::{Bucket, BucketError, Result};

const OWNER: &str = "argosy/owner";
const PROBE: &str = "argosy/probe";
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
const CHECK_TIMEOUT: Duration = Duration::from_secs(15);
const SETUP: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(2));
const VERIFY_INTERVAL: Duration = Duration::from_secs(30);

/// Exists once pushes go to the bucket.
struct InUse;
/// By node ID: that node has reached the bucket.
struct Reached;

impl Kind for InUse {
    type Body = BucketInUse;
    const NAME: &'static str = "bucket";
    const IN_BACKUPS: bool = false;

    fn redact(body: BucketInUse) -> BucketInUse {
        body
    }

    fn summary(body: &BucketInUse) -> String {
        body.url.clone()
    }
}

impl Kind for Reached {
    type Body = BucketInUse;
    const NAME: &'static str = "bucket-node";
    const IN_BACKUPS: bool = false;
    const IS_BOOKKEEPING: bool = true;

    fn redact(body: BucketInUse) -> BucketInUse {
        body
    }
}

/// The bucket that the cluster keeps its blobs in.
pub fn in_use(view: &dyn MetadataView) -> std::result::Result<Option<BucketInUse>, ViewError> {
    Ok(resource::get::<InUse>(view, SINGLETON)?.map(|stored| stored.body))
}

/// The nodes that have not reached `bucket`.
fn waiting(
    view: &dyn MetadataView,
    bucket: &BucketInUse,
) -> std::result::Result<Vec<u64>, ViewError> {
    // Once it is in use, its address may change.
    let (mut waiting, is_in_use) = (Vec::new(), in_use(view)?.is_some());
    for node in query::nodes(view)? {
        if resource::get::<Reached>(view, &node.node.to_string())?.is_none_or(|reached| {
            reached.body.owner != bucket.owner || (!is_in_use && reached.body.url != bucket.url)
        }) {
            waiting.push(node.node.0);
        }
    }
    Ok(waiting)
}

/// Whether a bucket is in use, and how much is still to move there.
pub fn status(view: &dyn MetadataView) -> std::result::Result<BucketStatus, ViewError> {
    let used = in_use(view)?;
    let wanted = resource::list::<Reached>(view, "", None, 1)?
        .pop()
        .map(|stored| stored.body);
    let Some(bucket) = used.clone().or(wanted) else {
        return Ok(BucketStatus::default());
    };
    let mut status = BucketStatus {
        is_in_use: used.is_some(),
        waiting_nodes: waiting(view, &bucket)?,
        url: bucket.url,
        ..BucketStatus::default()
    };
    let topology = Topology::load(view)?;
    for group in query::blob_groups(view)? {
        if group.holders.contains(&NodeId::BUCKET) {
            (status.blobs, status.bytes) = (
                status.blobs + group.held.blobs,
                status.bytes + group.held.bytes,
            );
        } else if topology.may_store(&group.rules, NodeId::BUCKET) {
            (status.blobs_to_move, status.bytes_to_move) = (
                status.blobs_to_move + group.held.blobs,
                status.bytes_to_move + group.held.bytes,
            );
        }
    }
    Ok(status)
}

impl Bucket {
    /// Whether pushes go to the bucket.
    pub fn is_in_use(&self) -> bool {
        matches!(self.look(in_use), Ok(Some(_)))
    }

    /// Makes sure that the store is this cluster's, and claims it if it is nobody's yet. A recent answer is reused.
    pub async fn verify(&self) -> Result<()> {
        if self
            .verified()
            .is_none_or(|when| when.elapsed() > VERIFY_INTERVAL)
        {
            self.claim().await?;
        }
        Ok(())
    }

    pub(crate) fn verified(&self) -> MutexGuard<'_, Option<Instant>> {
        self.verified.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) async fn claim(&self) -> Result<BucketInUse> {
        let (used, cluster) = self.look(|view| Ok((in_use(view)?, query::cluster(view)?)))?;
        let ours = cluster.ok_or(LogError::NoLeader)?.cluster_id;
        let (path, objects) = (self.store.path(OWNER), &self.store.objects);
        let owner = match (objects.get(&path).await, &used) {
            (Err(Error::NotFound { .. }), Some(used)) => {
                return Err(BucketError::Other(used.url.clone()));
            }
            (Err(Error::NotFound { .. }), None) => {
                match objects
                    .put_opts(&path, ours.clone().into(), PutMode::Create.into())
                    .await
                {
                    Ok(_) | Err(Error::AlreadyExists { .. }) => {}
                    // Not every S3 server has conditional writes.
                    Err(_) => drop(objects.put(&path, ours.clone().into()).await?),
                }
                objects.get(&path).await?
            }
            (owner, _) => owner?,
        };
        match String::from_utf8_lossy(&owner.bytes().await?).trim() {
            owner if owner == ours => {}
            // Recovery gave the cluster a new ID. Taking over stops what may be left of the old one from deleting.
            owner if used.is_some_and(|used| used.owner == owner) => {
                drop(objects.put(&path, ours.clone().into()).await?)
            }
            owner => {
                *self.verified() = None;
                return Err(BucketError::Foreign(format!("{owner:.64}")));
            }
        }
        *self.verified() = Some(Instant::now());
        Ok(BucketInUse {
            url: self.store.url.clone(),
            owner: ours,
        })
    }

    /// Sets the bucket up, and then keeps checking that this node can use it.
    pub(crate) async fn watch(self: Arc<Self>, work: Shutdown) {
        let mut job = Job::new(&work, "bucket", "use the bucket", CHECK_INTERVAL)
            .retrying(SETUP.0, SETUP.1)
            .critical();
        let mut setup = Backoff::new(SETUP.0, SETUP.1);
        loop {
            let check = async {
                match timeout(CHECK_TIMEOUT, self.check())
                    .await
                    .unwrap_or(Err(BucketError::Timeout))
                {
                    Err(BucketError::Log(_) | BucketError::Rejected(_)) => Ok(false),
                    outcome => outcome,
                }
            };
            if let Some(Ok(is_set_up)) = job.run(check).await {
                let pause = if is_set_up {
                    CHECK_INTERVAL
                } else {
                    setup.next_delay()
                };
                drop(timeout(pause, self.check_now.notified()).await);
                job.run_next_in(Duration::ZERO);
            }
        }
    }

    /// A full or read-only bucket still serves its owner object, so a failed write is repeated with a probe.
    async fn check(&self) -> Result<bool> {
        let is_set_up = self.register().await?;
        if self.is_suspect.load(Ordering::Relaxed) {
            self.store
                .objects
                .put(&self.store.path(PROBE), "probe".into())
                .await?;
            self.is_suspect.store(false, Ordering::Relaxed);
        }
        Ok(is_set_up)
    }

    pub(crate) fn note_failed_write(&self) {
        self.is_suspect.store(true, Ordering::Relaxed);
        self.check_now.notify_one();
    }

    /// False while other nodes are missing: they could not read what went to the bucket.
    async fn register(&self) -> Result<bool> {
        let (bucket, me) = (self.claim().await?, self.log.node_id().to_string());
        if self
            .look(|view| resource::get::<Reached>(view, &me))?
            .is_none_or(|reached| reached.body != bucket)
        {
            self.propose(resource::put::<Reached>(&me, bucket.clone(), None)?)
                .await?;
        }
        let is_due = self.look(|view| match in_use(view)? {
            Some(used) => Ok(used.owner != bucket.owner),
            None => Ok(waiting(view, &bucket)?.is_empty()),
        })?;
        if is_due {
            self.propose(resource::put::<InUse>(SINGLETON, bucket, None)?)
                .await?;
            tracing::info!(url = self.store.url, "blobs go to the bucket from now on");
        }
        Ok(self.is_in_use())
    }
}
