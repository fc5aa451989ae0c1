//! Starts using the bucket once every node can reach it, and then checks it periodically.

use std::sync::Arc;
use std::time::{Duration, Instant};

use metadata::bucket::History;
use metadata::resource::{self, SINGLETON};
use parking_lot::MutexGuard;
use proto::resource::BucketInUse;
use runtime::Age as _;
use runtime::{Backoff, Job, Shutdown};
use tokio::time::timeout;

use crate::owner::Owner;
use crate::status::{InUse, Reached, in_use, waiting};
use crate::{Bucket, BucketError, Result};

const CHECK_INTERVAL: Duration = Duration::from_secs(5);
const CHECK_TIMEOUT: Duration = Duration::from_secs(15);
const SETUP: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(2));
const VERIFY_INTERVAL: Duration = Duration::from_secs(30);

impl Bucket {
    /// Returns true if the cluster stores pushed blobs in the bucket.
    pub fn is_in_use(&self) -> bool {
        matches!(self.look(in_use), Ok(Some(_)))
    }

    /// Checks that this cluster owns the prefix, and claims the prefix if it has no owner yet. Skips the check if one
    /// succeeded recently.
    pub async fn verify(&self) -> Result<()> {
        if self
            .verified()
            .is_none_or(|when| when.age() > VERIFY_INTERVAL)
        {
            self.claim().await?;
        }
        Ok(())
    }

    pub(crate) fn verified(&self) -> MutexGuard<'_, Option<Instant>> {
        self.verified.lock()
    }

    pub(crate) async fn claim(&self) -> Result<BucketInUse> {
        // Read the expected heartbeat number before reading the bucket. In the opposite order, a heartbeat written
        // between the two reads could make an up-to-date bucket look stale.
        let seen_beat = self.facts().map_or(0, |facts| facts.history.seen_beat);
        let (read, facts) = self.own().await?;
        if read.owner.cluster_id == facts.cluster_id {
            let found = read.owner.head.as_ref().map_or(0, |head| head.beat);
            // While no bucket is in use, the recorded heartbeats may be those of a bucket that the cluster has left.
            let is_behind = facts.used.is_some() && found < seen_beat.min(facts.history.seen_beat);
            self.require_live(is_behind)?;
        } else if !self.is_only_holding() {
            // A recovery or restore gave the cluster a new ID. Write that ID to the owner object, so that surviving
            // nodes of the old cluster can no longer delete objects.
            match &read.owner.head {
                None => {
                    self.write_owner(
                        &read,
                        &Owner {
                            cluster_id: facts.cluster_id.clone(),
                            head: None,
                        },
                    )
                    .await?
                }
                Some(head) if head.session == self.session => drop(self.beat(|_| {}).await?),
                Some(_) => return Err(BucketError::Live(read.owner.cluster_id)),
            }
        }
        *self.verified() = Some(runtime::now());
        Ok(BucketInUse {
            url: self.store.url.clone(),
            owner: facts.cluster_id,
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
                let outcome = timeout(CHECK_TIMEOUT, self.check()).await;
                let outcome = outcome.unwrap_or(Err(BucketError::Timeout));
                self.failures.note_check(&outcome);
                match outcome {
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

    async fn check(&self) -> Result<bool> {
        if self.is_leaving() && !self.is_in_use() {
            let reached =
                self.look(|view| resource::get::<Reached>(view, &self.log.node_id().to_string()))?;
            return if reached.is_some_and(|reached| reached.body.url != self.store.url) {
                Err(BucketError::Left)
            } else {
                Ok(true)
            };
        }
        let registered = self.register().await;
        if let Ok(true) | Err(BucketError::Stale) = registered {
            // Ignore a failure to write the proof. A node with read-only credentials is healthy until a client pushes
            // through it.
            drop(self.offer_proof(registered.is_err()).await);
        }
        let is_set_up = registered?;
        self.require_room()?;
        // Reading the owner object also succeeds on a full or read-only bucket, so check for other failed requests too.
        self.failures.require_none().map(|()| is_set_up)
    }

    /// Records that this node can reach the bucket, and returns true if the bucket is in use. The cluster starts using
    /// the bucket only when all nodes can reach it, because they must all be able to read its blobs.
    pub(crate) async fn register(&self) -> Result<bool> {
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
            None => Ok(waiting(view, &bucket)?.is_empty() && !self.is_leaving()),
        })?;
        if is_due {
            self.forget_former_bucket().await?;
            self.propose(resource::put::<InUse>(SINGLETON, bucket, None)?)
                .await?;
            tracing::info!(url = self.store.url, "blobs go to the bucket from now on");
        }
        Ok(self.is_in_use())
    }

    /// If no bucket is in use, forgets the last heartbeat of any bucket that the cluster has left. Otherwise the next
    /// bucket would look like a stale copy until the leader's first heartbeat.
    async fn forget_former_bucket(&self) -> Result<()> {
        let mut facts = self.facts()?;
        if facts.used.is_none() && facts.history.seen_beat > 0 {
            facts.history.seen_beat = 0;
            let put = resource::put::<History>(SINGLETON, facts.history, Some(facts.revision))?;
            self.propose(put).await?;
        }
        Ok(())
    }
}
