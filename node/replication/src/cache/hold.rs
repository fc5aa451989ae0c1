//! Lets other modules control eviction from the cache, by protecting blobs or changing their priority.

use oci::Digest;
use parking_lot::Mutex;

use super::Cache;
use super::order::{Order, Rank};

/// A guard that protects blobs from eviction until it is dropped.
pub struct Hold<'a> {
    order: &'a Mutex<Order>,
    blobs: Vec<Digest>,
}

impl Drop for Hold<'_> {
    fn drop(&mut self) {
        let mut order = self.order.lock();
        self.blobs.iter().for_each(|blob| order.release(blob));
    }
}

impl Cache {
    /// Protects `blobs` from eviction, including those that are not cached yet. Returns `None` if the cache is not open
    /// yet.
    pub fn hold(&self, blobs: Vec<Digest>) -> Option<Hold<'_>> {
        let order = self.order.get()?;
        let mut locked = order.lock();
        blobs.iter().for_each(|blob| locked.hold(*blob));
        Some(Hold { order, blobs })
    }

    /// Pauses eviction. This is used at startup, until the blobs that must stay have been protected with
    /// [`Cache::hold`].
    pub async fn pause(&self) -> Pause<'_> {
        Pause {
            _turn: self.turn.lock().await,
        }
    }

    /// Sets a blob's eviction priority to `rank`. Among the blobs of that rank, this blob is evicted last.
    pub fn set_rank(&self, digest: &Digest, rank: Rank) {
        self.order
            .get()
            .inspect(|order| order.lock().set_rank(digest, rank));
    }

    /// Like [`Cache::set_rank`], but does nothing if the blob already has a higher rank.
    pub fn raise(&self, digest: &Digest, rank: Rank) {
        self.order
            .get()
            .inspect(|order| order.lock().raise(digest, rank));
    }
}

/// A guard that pauses all eviction until it is dropped.
pub struct Pause<'a> {
    _turn: tokio::sync::MutexGuard<'a, ()>,
}
