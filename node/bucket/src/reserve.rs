//! Reserves space in the bucket with a filler object, which is deleted when the bucket is full. Garbage collection must
//! write a heartbeat and the metadata before it deletes anything. Without this reserve, garbage collection could not
//! free any space in a full bucket.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use metadata::log;
use metadata::resource::{self, SINGLETON};
use object_store::ObjectStoreExt as _;
use proto::resource::BucketReserve;
use runtime::{Job, Shutdown};
use tokio::sync::{Mutex, Notify};

use crate::failures::{Folder, filler};
use crate::{Bucket, BucketError, Result, promptly};

const RESERVE: &str = "argosy/reserve";
/// The size of the reserve object. The object is small because, on a slow link, its upload competes with the first
/// pushes.
const RESERVE_BYTES: u64 = 1 << 20;
const INTERVAL: Duration = Duration::from_secs(5);
const RETRY: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(30));

metadata::plain_kind! {
    Reserve(BucketReserve) = "bucket-reserve",
    const IS_BOOKKEEPING: bool = true;
}

#[derive(Default)]
pub(crate) struct State {
    is_needed: AtomicBool,
    /// True if this process has confirmed that the reserve object exists.
    is_known: AtomicBool,
    wake: Arc<Notify>,
    turn: Mutex<()>,
}

impl State {
    /// Requests that the reserve be freed, because the bucket was too full to write a heartbeat or metadata.
    pub(crate) fn ask_for_room(&self) {
        self.is_needed.store(true, Ordering::Relaxed);
        self.wake.notify_one();
    }

    /// Makes the background job check the reserve object again, because the object may be missing or there may now be
    /// space to recreate it.
    pub(crate) fn look_again(&self) {
        self.is_known.store(false, Ordering::Relaxed);
        self.wake.notify_one();
    }
}

impl Bucket {
    fn is_reserve_spent(&self) -> Result<Option<bool>> {
        let stored = self.look(|view| resource::get::<Reserve>(view, SINGLETON))?;
        Ok(stored.map(|stored| stored.body.is_spent))
    }

    /// Fails with `Full` while the reserve is freed, so that new blobs cannot use up the space meant for metadata.
    pub(crate) fn require_room(&self) -> Result<()> {
        if self.is_reserve_spent()? == Some(true) && !self.is_leaving() {
            return Err(BucketError::Full);
        }
        Ok(())
    }

    pub(crate) async fn spend_reserve(&self) -> Result<()> {
        let _turn = self.reserve.turn.lock().await;
        let Some(is_spent) = self.is_reserve_spent()? else {
            return Ok(());
        };
        if !is_spent {
            tracing::error!(
                "the bucket is full; freeing the space reserved for metadata, and refusing new \
                 blobs"
            );
            self.record_reserve(true).await?;
        }
        self.delete(RESERVE).await
    }

    async fn record_reserve(&self, is_spent: bool) -> Result<()> {
        let put = resource::put::<Reserve>(SINGLETON, BucketReserve { is_spent }, None)?;
        self.propose(put).await.map(drop)
    }

    pub(crate) async fn keep_reserve(self: Arc<Self>, work: Shutdown) {
        let mut job = Job::new(
            &work,
            "bucket-reserve",
            "reserve space in the bucket",
            INTERVAL,
        )
        .on_leader(log::leading_original(&self.log))
        .woken_by(self.reserve.wake.clone())
        .retrying(RETRY.0, RETRY.1)
        // Failures of this job are only advisory, because the job `bucket` already reports a full bucket.
        .advisory(true);
        loop {
            let step = async {
                if self.reserve.is_needed.swap(false, Ordering::Relaxed) {
                    self.spend_reserve().await
                } else {
                    self.fill_reserve().await
                }
            };
            job.run(step).await;
        }
    }

    pub(crate) async fn fill_reserve(&self) -> Result<()> {
        let _turn = self.reserve.turn.lock().await;
        let is_spent = self.is_reserve_spent()?;
        let is_known = is_spent == Some(false) && self.reserve.is_known.load(Ordering::Relaxed);
        if is_known || !self.has_proofs() || self.is_leaving() {
            return Ok(());
        }
        self.claim().await?;
        let (objects, path) = (&self.store.client.objects, self.store.path(RESERVE));
        if is_spent == Some(true) {
            // Recreate the reserve only if there is space for twice its size. Space for a single reserve does not show
            // that the bucket has room again, because deleting the reserve freed that much.
            self.probe(Folder::Owner, 2 * RESERVE_BYTES).await?;
        }
        let found = promptly(objects.head(&path)).await;
        if !found.is_ok_and(|found| found.size == RESERVE_BYTES) {
            objects.put(&path, filler(RESERVE_BYTES)).await?;
        }
        if is_spent != Some(false) {
            self.record_reserve(false).await?;
            self.check_now.notify_one();
        }
        self.reserve.is_known.store(true, Ordering::Relaxed);
        Ok(())
    }
}
