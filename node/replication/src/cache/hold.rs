//! What the cache is told about its blobs: which must stay, and which are worth least.

use oci::Digest;
use parking_lot::Mutex;

use super::Cache;
use super::order::{Order, Rank};

/// Keeps blobs from eviction until it is dropped.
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
    /// Covers those that arrive later too. `None` until the cache is open.
    pub fn hold(&self, blobs: Vec<Digest>) -> Option<Hold<'_>> {
        let order = self.order.get()?;
        let mut locked = order.lock();
        blobs.iter().for_each(|blob| locked.hold(*blob));
        Some(Hold { order, blobs })
    }

    /// For the time between the start and the first holds.
    pub async fn pause(&self) -> Pause<'_> {
        Pause {
            _turn: self.turn.lock().await,
        }
    }

    /// Makes a blob the last of a rank to be evicted.
    pub fn set_rank(&self, digest: &Digest, rank: Rank) {
        self.order
            .get()
            .inspect(|order| order.lock().set_rank(digest, rank));
    }

    /// [`Cache::set_rank`], unless that would lower it.
    pub fn raise(&self, digest: &Digest, rank: Rank) {
        self.order
            .get()
            .inspect(|order| order.lock().raise(digest, rank));
    }
}

/// No blob is evicted while it exists.
pub struct Pause<'a> {
    _turn: tokio::sync::MutexGuard<'a, ()>,
}
