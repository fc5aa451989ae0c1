//! Holds the lease on the bucket during `argosy init --restore`.
//!
//! The old cluster remains the owner of the prefix until the new node first starts, so a failed restore changes nothing
//! but the lease.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use metadata::bucket::History;
use metadata::command::{ChangeResources, Command};
use metadata::resource::{self, SINGLETON};
use runtime::{Job, Shutdown};

use crate::lease::Facts;
use crate::owner::{Owner, Read};
use crate::status::InUse;
use crate::{Bucket, BucketError, Result, Store};

#[derive(Default)]
pub(crate) struct State {
    is_only_holding: AtomicBool,
    /// The contents of the owner object before the restore took the lease.
    pub(crate) before: OnceLock<Owner>,
}

/// The bucket lease that a restore still holds after its temporary node has stopped.
pub struct Hold {
    store: Store,
    session: String,
    before: Owner,
}

impl Store {
    /// Reads the owner object. Fails if `session` no longer holds the lease.
    pub(crate) async fn held_by(&self, session: &str) -> Result<Read> {
        let read = self.owner().await?;
        read.filter(|read| read.owner.is_held_by(session))
            .ok_or(BucketError::Contested)
    }
}

impl Hold {
    /// Releases the lease, so that the new node need not wait for it to expire. The old cluster stays fenced.
    pub async fn release(&self) -> Result<()> {
        let read = self.store.held_by(&self.session).await?;
        let mut released = read.owner.clone();
        if let Some(head) = &mut released.head {
            head.is_released = true;
        }
        self.store.replace_owner(Some(&read), &released).await
    }

    /// Writes back the owner object as it was before the restore, which returns the prefix to the old cluster.
    pub async fn give_back(&self) -> Result<()> {
        let read = self.store.held_by(&self.session).await?;
        self.store.replace_owner(Some(&read), &self.before).await
    }
}

impl Bucket {
    /// Starts a job that renews the lease and writes nothing else to the bucket. The renewals begin once the metadata
    /// has been loaded. A restore calls this instead of [`Bucket::start`].
    pub fn start_holding(self: &Arc<Self>, work: &Shutdown) {
        self.hold.is_only_holding.store(true, Ordering::Relaxed);
        let (bucket, heartbeat) = (self.clone(), self.upkeep.heartbeat());
        let mut job = Job::new(
            work,
            "bucket-lease",
            "renew the lease on the bucket",
            heartbeat,
        );
        work.background("hold the bucket", async move {
            loop {
                let renew = async {
                    if bucket.hold.before.get().is_none() {
                        return Ok(());
                    }
                    // Renew in a separate task, which shutdown does not cancel. A cancelled write could still reach the
                    // store later and overwrite the release of the lease.
                    let bucket = bucket.clone();
                    #[expect(clippy::disallowed_methods, reason = "it must outlive the shutdown")]
                    let renewal = tokio::spawn(async move { bucket.renew_hold().await });
                    renewal.await.unwrap_or(Err(BucketError::Timeout))
                };
                job.run(renew).await;
            }
        });
    }

    pub(crate) fn is_only_holding(&self) -> bool {
        self.hold.is_only_holding.load(Ordering::Relaxed)
    }

    pub(crate) async fn renew_hold(&self) -> Result<()> {
        let _turn = self.beating.lock().await;
        self.hold(&self.store.held_by(&self.session).await?).await
    }

    /// Records the prefix's previous owner and this restore's lease in the restored state. When the new cluster starts,
    /// it takes over the prefix only if no other cluster has taken the lease since the restore.
    pub async fn record_hold(&self) -> Result<()> {
        let (
            Some(before),
            Facts {
                used: Some(mut used),
                mut history,
                ..
            },
        ) = (self.hold.before.get(), self.facts()?)
        else {
            return Ok(());
        };
        used.owner.clone_from(&before.cluster_id);
        history.restored_owner.clone_from(&before.cluster_id);
        history.restored_session.clone_from(&self.session);
        let change = ChangeResources {
            puts: vec![
                resource::put_command::<History>(SINGLETON, history, None)?,
                resource::put_command::<InUse>(SINGLETON, used, None)?,
            ],
            deletes: Vec::new(),
        };
        self.propose(Command::ChangeResources(change))
            .await
            .map(drop)
    }

    /// Returns the lease that the restore holds. Call this after the node has stopped. Returns `None` if the restore
    /// never took the lease, for example because the owner object is damaged.
    pub async fn take_hold(&self) -> Option<Hold> {
        let _turn = self.beating.lock().await;
        self.hold.before.get().map(|before| Hold {
            store: self.store.clone(),
            session: self.session.clone(),
            before: before.clone(),
        })
    }
}
