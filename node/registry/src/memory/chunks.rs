//! Caches verified chunks of blobs that several clients are pulling at once. During a rollout, each chunk is then read
//! and verified only once.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use oci::Digest;
use parking_lot::{Mutex, MutexGuard};
use storage::blob::CHUNK_BYTES;
use tokio::sync::{OnceCell, OwnedSemaphorePermit};

use super::Pool;

/// The cache may use at most `1 / SHARE` of the memory pool for transfers.
const SHARE: usize = 3;

type Key = (Digest, u64);

/// The cache of blob chunks. It evicts the oldest chunk first, because all clients read a blob from start to end.
#[derive(Clone)]
pub(super) struct Chunks {
    pool: Pool,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    readers: HashMap<Digest, usize>,
    chunks: HashMap<Key, Arc<OnceCell<Bytes>>>,
    order: VecDeque<(Key, OwnedSemaphorePermit)>,
}

/// A handle to the cache for one response. When a blob's last reader is dropped, the blob's chunks are evicted.
pub(crate) struct Reader {
    cache: Chunks,
    digest: Digest,
}

impl Chunks {
    pub(super) fn new(pool: Pool) -> Chunks {
        Chunks {
            pool,
            state: Arc::default(),
        }
    }

    pub(super) fn reader(&self, digest: Digest) -> Reader {
        *self.state().readers.entry(digest).or_default() += 1;
        Reader {
            cache: self.clone(),
            digest,
        }
    }

    /// Evicts the oldest chunk to free its memory. Returns false if the cache is empty.
    pub(super) fn evict(&self) -> bool {
        self.state().evict().is_some()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

impl State {
    fn evict(&mut self) -> Option<OwnedSemaphorePermit> {
        let (oldest, permit) = self.order.pop_front()?;
        self.chunks.remove(&oldest);
        Some(permit)
    }
}

impl Reader {
    /// Returns the cache slot for a chunk, which may still be empty. `in_pieces` is true if this reader will access the
    /// chunk several times.
    ///
    /// Returns `None` if no memory is available, or if the chunk would be read only once.
    pub(crate) fn chunk(&self, number: u64, in_pieces: bool) -> Option<Arc<OnceCell<Bytes>>> {
        let (key, pool, mut state) = ((self.digest, number), &self.cache.pool, self.cache.state());
        if let Some(chunk) = state.chunks.get(&key) {
            return Some(chunk.clone());
        } else if !in_pieces && state.readers.get(&self.digest) < Some(&2) {
            return None;
        }
        let may_grow = state.order.len() < pool.total as usize * 1024 / SHARE / CHUNK_BYTES;
        let new = may_grow.then(|| pool.try_reserve(CHUNK_BYTES)).flatten();
        let permit = new.or_else(|| state.evict())?;
        state.order.push_back((key, permit));
        Some(state.chunks.entry(key).or_default().clone())
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        let (digest, mut state) = (self.digest, self.cache.state());
        let readers = state.readers.entry(digest).or_default();
        *readers = readers.saturating_sub(1);
        if *readers == 0 {
            state.readers.remove(&digest);
            state.chunks.retain(|key, _| key.0 != digest);
            state.order.retain(|(key, _)| key.0 != digest);
        }
    }
}

#[cfg(test)]
mod tests {

    use oci::Algorithm;

    use super::*;
    use crate::memory::MemoryBudget;

    #[tokio::test]
    async fn a_crowd_shares_chunks_within_a_third_of_the_memory_and_yields_it_to_new_clients() {
        let (budget, digest) = (
            MemoryBudget::new(16 << 20),
            Digest::of(Algorithm::Sha256, b""),
        );
        let first = budget.chunks_of(digest);
        assert!(first.chunk(0, false).is_none() && first.chunk(0, true).is_some());
        let second = budget.chunks_of(digest);
        for number in 0..20 {
            first
                .chunk(number, false)
                .unwrap()
                .set(Bytes::new())
                .unwrap();
        }
        assert_eq!(budget.used_bytes(), 2 << 20);
        assert_eq!(
            [12, 19, 11].map(|number| second.chunk(number, false).unwrap().initialized()),
            [true, true, false]
        );
        drop((first, second));
        assert_eq!(budget.used_bytes(), 0);

        let readers = [(); 2].map(|()| budget.chunks_of(digest));
        (0..8).for_each(|number| drop(readers[0].chunk(number, false)));
        let mut admitted = Vec::new();
        while let Ok(transfer) = budget.transfer(usize::MAX, runtime::now()).await {
            admitted.push(transfer);
        }
        assert_eq!(admitted.len(), 96);
        assert!(readers[0].chunk(0, true).is_none());
    }
}
