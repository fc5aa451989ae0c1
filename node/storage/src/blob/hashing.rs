//! Hashes the batches of an upload on one thread while another thread writes the next batches.
//!
//! SHA-256 is the slowest step of a push and cannot be parallelized, so the hashing thread should never have to wait
//! for data.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use oci::{Algorithm, Hasher};
use parking_lot::{Condvar, Mutex, MutexGuard};

use super::CHUNK_BYTES;
use super::budget::Share;
use super::checksum::RunningChecksums;

/// Data that has been written but not yet hashed, with its share of the memory budget.
pub(super) struct Batch {
    pub(super) pieces: Vec<Bytes>,
    pub(super) _memory: Share,
}

/// The digest and the chunk checksums of some bytes.
#[derive(Clone)]
pub(super) struct Sums {
    pub(super) hasher: Hasher,
    pub(super) checksums: RunningChecksums,
}

impl Sums {
    pub(super) fn new(algorithm: Algorithm) -> Sums {
        Sums {
            hasher: Hasher::new(algorithm),
            checksums: RunningChecksums::default(),
        }
    }

    /// Adds bytes to the digest and the checksums. It works chunk by chunk, so that the bytes are still in the CPU
    /// cache for the checksum.
    pub(super) fn update(&mut self, bytes: &[u8]) {
        for chunk in bytes.chunks(CHUNK_BYTES) {
            self.hasher.update(chunk);
            self.checksums.update(chunk);
        }
    }
}

/// The running hash of one upload. Its methods block.
pub(super) struct Hashing {
    algorithm: Algorithm,
    shared: Arc<Shared>,
}

struct Shared {
    state: Mutex<State>,
    changed: Condvar,
}

struct State {
    /// The hash state, or `None` while a thread has taken it to hash a batch.
    sums: Option<Sums>,
    waiting: VecDeque<Batch>,
}

impl Hashing {
    pub(super) fn new(sums: Sums) -> Hashing {
        Hashing {
            algorithm: sums.hasher.algorithm(),
            shared: Arc::new(Shared {
                state: Mutex::new(State {
                    sums: Some(sums),
                    waiting: VecDeque::new(),
                }),
                changed: Condvar::new(),
            }),
        }
    }

    pub(super) fn algorithm(&self) -> Algorithm {
        self.algorithm
    }

    /// Queues a batch for hashing. Blocks until the previous batch has left the queue.
    pub(super) fn push(&self, batch: Batch) {
        let mut state = self.shared.wait(|state| state.waiting.is_empty());
        state.waiting.push_back(batch);
        if state.sums.is_some() {
            let shared = Arc::clone(&self.shared);
            drop(state);
            runtime::blocking(move || drop(shared.drain(shared.lock())));
        }
    }

    /// Waits until all batches are hashed, and returns the digest state and the checksums.
    pub(super) fn sums(&self) -> Option<Sums> {
        let is_done = |state: &State| state.waiting.is_empty() && state.sums.is_some();
        self.shared.wait(is_done).sums.clone()
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Blocks until `is_done` returns true. If no thread is hashing, the caller hashes the queued batches itself
    /// instead of waiting for a thread to start.
    fn wait(&self, is_done: impl Fn(&State) -> bool) -> MutexGuard<'_, State> {
        let mut state = self.lock();
        while !is_done(&state) {
            if state.sums.is_some() {
                state = self.drain(state);
            } else {
                self.changed.wait(&mut state);
            }
        }
        state
    }

    fn drain<'a>(&'a self, mut state: MutexGuard<'a, State>) -> MutexGuard<'a, State> {
        let Some(mut sums) = state.sums.take() else {
            return state;
        };
        while let Some(batch) = state.waiting.pop_front() {
            drop(state);
            self.changed.notify_all();
            batch.pieces.iter().for_each(|piece| sums.update(piece));
            drop(batch);
            state = self.lock();
        }
        state.sums = Some(sums);
        self.changed.notify_all();
        state
    }
}

#[cfg(test)]
mod tests {
    use oci::Digest;

    use super::*;
    use crate::blob::budget::Budget;
    use crate::blob::checksum::checksums;

    #[test]
    fn batches_are_hashed_in_order_with_or_without_a_free_thread() {
        for threads in [1, 4] {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .max_blocking_threads(threads)
                .build()
                .unwrap();
            let _entered = runtime.enter();
            let job = runtime::blocking(|| {
                let hashing = Hashing::new(Sums::new(Algorithm::Sha256));
                let (budget, mut all) = (Budget::new(3), Vec::new());
                for number in 0..=255 {
                    let mut memory = budget.share(1);
                    assert!(memory.grow(1), "more than two batches are held");
                    let piece = Bytes::from(vec![number; 10_000]);
                    all.extend_from_slice(&piece);
                    hashing.push(Batch {
                        pieces: vec![piece],
                        _memory: memory,
                    });
                    if number % 51 == 0 {
                        let sums = hashing.sums().unwrap();
                        assert_eq!(sums.hasher.finish(), Digest::of(Algorithm::Sha256, &all));
                        assert_eq!(sums.checksums.finish(), checksums(&all));
                    }
                }
            });
            runtime.block_on(job).unwrap();
        }
    }
}
