//! How many reads there were of each level.

use std::sync::atomic::{AtomicU64, Ordering};

use replication::cache::CacheStatus;
use runtime::Age as _;

use crate::{ReadLevel, Registry};

const LEVELS: [ReadLevel; 5] = [
    ReadLevel::Linearizable,
    ReadLevel::Bounded,
    ReadLevel::Local,
    ReadLevel::Available,
    ReadLevel::Tags,
];

/// Reads of one level since this node started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadCount {
    /// The level they were answered at.
    pub level: ReadLevel,
    /// All of them, the refused ones included.
    pub reads: u64,
    /// Those that could have been answered from this node's own state, but it was too old or had not what was wanted. Of
    /// `Linearizable`, none: all of these ask.
    pub asked: u64,
}

/// Counts for all levels, in the order of [`LEVELS`].
#[derive(Debug, Default)]
pub(crate) struct ReadCounts {
    reads: [AtomicU64; LEVELS.len()],
    asked: [AtomicU64; LEVELS.len()],
}

impl ReadCounts {
    pub(crate) fn count(&self, level: ReadLevel) {
        self.reads[level as usize].fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn count_asked(&self, level: ReadLevel) {
        self.asked[level as usize].fetch_add(1, Ordering::Relaxed);
    }
}

impl Registry {
    /// How the cache does; `None` on a node without one.
    pub fn cache_status(&self) -> Option<CacheStatus> {
        self.replication.cache().status()
    }

    /// Blobs that began to arrive from other nodes since this node started.
    pub fn transfers(&self) -> u64 {
        self.replication.transfers()
    }

    /// Since this node started.
    pub fn fetched_bytes(&self) -> replication::FetchedBytes {
        self.replication.fetched_bytes()
    }

    /// The time since a quorum last confirmed this node's state.
    pub fn state_age(&self) -> Option<std::time::Duration> {
        Some(self.confirmed.last()?.age())
    }

    /// Reads since this node started, at `Linearizable`, `Bounded` and `Local`.
    pub fn read_counts(&self) -> [ReadCount; 3] {
        std::array::from_fn(|at| self.read_count(LEVELS[at]))
    }

    /// Reads at one level since this node started.
    pub fn read_count(&self, level: ReadLevel) -> ReadCount {
        ReadCount {
            level,
            reads: self.read_counts.reads[level as usize].load(Ordering::Relaxed),
            asked: self.read_counts.asked[level as usize].load(Ordering::Relaxed),
        }
    }
}
