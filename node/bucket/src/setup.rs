//! Takes the bucket into use once every node can reach it, and keeps checking it.

use std::sync::Arc;
use std::time::{Duration, Instant};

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
    /// Whether pushes go to the bucket.
    pub fn is_in_use(&self) -> bool {
        matches!(self.look(in_use), Ok(Some(_)))
    }

    /// Makes sure that the store is this cluster's, and claims it if it is nobody's yet. A recent answer is reused.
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
        // Before the read, so that the live bucket cannot be behind it.
        let seen_beat = self.facts().map_or(0, |facts| facts.history.seen_beat);
        let (read, facts) = self.own().await?;
        if read.owner.cluster_id == facts.cluster_id {
            let found = read.owner.head.as_ref().map_or(0, |head| head.beat);
            self.require_live(found < seen_beat.min(facts.history.seen_beat))?;
        } else if !self.is_only_holding() {
            // A recovery gave the cluster a new ID. Taking over stops what may be left of the old one from deleting.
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
            // A node that may only read is fine until somebody pushes through it.
            drop(self.offer_proof(registered.is_err()).await);
        }
        let is_set_up = registered?;
        self.require_room()?;
        // A full or read-only bucket still serves its owner object.
        self.failures.require_none().map(|()| is_set_up)
    }

    /// False while other nodes are missing: they could not read what went to the bucket.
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
            self.propose(resource::put::<InUse>(SINGLETON, bucket, None)?)
                .await?;
            tracing::info!(url = self.store.url, "blobs go to the bucket from now on");
        }
        Ok(self.is_in_use())
    }
}
