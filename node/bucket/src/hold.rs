//! `argosy init --restore` only holds the lease. The prefix stays the old cluster's until the new node first starts, so a restore
//! that fails has changed nothing else.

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
    /// The owner object before the load.
    pub(crate) before: OnceLock<Owner>,
}

/// The lease of a restore whose node has stopped.
pub struct Hold {
    store: Store,
    session: String,
    before: Owner,
}

impl Store {
    /// The owner object, unless somebody has taken the lease from `session`.
    pub(crate) async fn held_by(&self, session: &str) -> Result<Read> {
        let read = self.owner().await?;
        read.filter(|read| read.owner.is_held_by(session))
            .ok_or(BucketError::Contested)
    }
}

impl Hold {
    /// Ends the lease, so that the new node need not wait for it. The old cluster stays fenced.
    pub async fn release(&self) -> Result<()> {
        let read = self.store.held_by(&self.session).await?;
        let mut released = read.owner.clone();
        if let Some(head) = &mut released.head {
            head.is_released = true;
        }
        self.store.replace_owner(Some(&read), &released).await
    }

    /// Leaves the prefix as the restore found it.
    pub async fn give_back(&self) -> Result<()> {
        let read = self.store.held_by(&self.session).await?;
        self.store.replace_owner(Some(&read), &self.before).await
    }
}

impl Bucket {
    /// In place of [`Bucket::start`]: after a load, it renews the lease and writes nothing else.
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
                    // A renewal that is cancelled in flight could undo the end of the lease.
                    let bucket = bucket.clone();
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

    /// Tells the restored state whose prefix it may take over: that of this lease, and not of a cluster that has run since.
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

    /// Once the node has stopped. `None` if no load has taken the lease, as when the owner object is unusable.
    pub async fn take_hold(&self) -> Option<Hold> {
        let _turn = self.beating.lock().await;
        self.hold.before.get().map(|before| Hold {
            store: self.store.clone(),
            session: self.session.clone(),
            before: before.clone(),
        })
    }
}
