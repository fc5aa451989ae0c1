//! Sizes the state's block cache and write buffers, which grow with the state (decision 77).

use rocksdb::Cache;
use rocksdb::properties::LIVE_SST_FILES_SIZE;

use super::generation::KEYS;
use super::{Database, StorageOptions, family};

/// The sizes are recalculated after this many bytes have been committed.
const RESIZE_AFTER_BYTES: usize = 4 << 20;
/// The maximum size of a write buffer. A larger buffer would never fill, because RocksDB flushes it as soon as the
/// write-ahead log reaches `max_wal_bytes`.
const WRITE_BUFFER_MAX_BYTES: usize = 64 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Sizes {
    cache_bytes: usize,
    write_buffer_bytes: usize,
}

impl Sizes {
    /// Returns the sizes for a state whose tables take `state_bytes` on disk.
    fn for_state(state_bytes: usize, options: &StorageOptions) -> Sizes {
        let limit_bytes = options.block_cache_max_bytes;
        // Most keys contain a digest, so lookups are spread evenly over the state. A cache therefore helps only if it holds
        // a large part of the state.
        let cache_bytes = (state_bytes / 4).min(limit_bytes);
        // Writes are spread evenly too, so each compaction of flushed buffers rewrites a whole level. Larger buffers make
        // those compactions less frequent.
        let buffer_bytes = (state_bytes / 4)
            .min(limit_bytes / 4)
            .min(WRITE_BUFFER_MAX_BYTES);
        // Round down to a power of two, so that the size rarely changes. RocksDB writes an options file for each change.
        let buffer_bytes = buffer_bytes.checked_ilog2().map_or(0, |power| 1 << power);
        Sizes {
            cache_bytes: cache_bytes.max(options.block_cache_bytes),
            write_buffer_bytes: buffer_bytes.max(options.state_write_buffer_bytes),
        }
    }
}

/// Keeps the block cache and the write buffers in proportion to the state.
pub(super) struct Sizing {
    options: StorageOptions,
    cache: Cache,
    write_buffer_bytes: usize,
    /// The number of bytes committed since the last resize.
    committed_bytes: usize,
}

impl Sizing {
    /// Sizes `cache` and the write buffers for a database that has just been opened with `options`.
    pub(super) fn new(database: &Database, options: &StorageOptions, cache: &Cache) -> Sizing {
        let mut sizing = Sizing {
            options: options.clone(),
            cache: cache.clone(),
            write_buffer_bytes: options.state_write_buffer_bytes,
            committed_bytes: 0,
        };
        sizing.resize(database);
        sizing
    }

    pub(super) fn note_commit(&mut self, database: &Database, bytes: usize) {
        self.committed_bytes += bytes;
        if self.committed_bytes >= RESIZE_AFTER_BYTES {
            self.resize(database);
        }
    }

    /// Resizes the cache and the write buffers. A failure is only logged, because the old sizes still work.
    fn resize(&mut self, database: &Database) {
        self.committed_bytes = 0;
        if let Err(error) = self.try_resize(database) {
            tracing::warn!(%error, "failed to resize the caches of the metadata database");
        }
    }

    fn try_resize(&mut self, database: &Database) -> Result<(), rocksdb::Error> {
        let keys = family(database, KEYS);
        let state_bytes = database.property_int_value_cf(&keys, LIVE_SST_FILES_SIZE)?;
        let state_bytes = usize::try_from(state_bytes.unwrap_or(0)).unwrap_or(usize::MAX);
        let sizes = Sizes::for_state(state_bytes, &self.options);
        self.cache.set_capacity(sizes.cache_bytes);
        if sizes.write_buffer_bytes != self.write_buffer_bytes {
            let value = sizes.write_buffer_bytes.to_string();
            database.set_options_cf(&keys, &[("write_buffer_size", &value)])?;
            self.write_buffer_bytes = sizes.write_buffer_bytes;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use rand::{Rng as _, SeedableRng as _};

    use super::*;
    use crate::contract::state::{applied, export};
    use crate::rocks::RocksState;
    use crate::state::StateStore as _;

    const MIB: usize = 1 << 20;

    #[test]
    fn sizes_grow_with_the_state_up_to_the_limit() {
        for (state, limit, expected) in [
            (3, 4096, (16, 8)),
            (300, 4096, (75, 64)),
            (100, 4096, (25, 16)),
            (2000, 256, (256, 64)),
            (2000, 64, (64, 16)),
            (2000, 16, (16, 8)),
            (2000, 0, (16, 8)),
        ] {
            let options = StorageOptions {
                block_cache_bytes: 16 * MIB,
                block_cache_max_bytes: limit * MIB,
                ..StorageOptions::default()
            };
            let sizes = Sizes::for_state(state * MIB, &options);
            let found = (sizes.cache_bytes / MIB, sizes.write_buffer_bytes / MIB);
            assert_eq!(found, expected, "{state} MiB within {limit} MiB");
        }
    }

    #[test]
    fn the_cache_follows_commits_restarts_and_installed_snapshots() {
        let options = StorageOptions {
            block_cache_bytes: MIB,
            block_cache_max_bytes: 2 * MIB,
            state_write_buffer_bytes: MIB / 4,
            ..StorageOptions::default()
        };
        let directories = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let open = |number: usize| RocksState::open(directories[number].path(), &options).unwrap();
        let (state, mut random) = (open(0), rand::rngs::StdRng::seed_from_u64(1));
        assert_eq!(state.cache_capacity_bytes(), MIB);
        for index in 1..=560_u64 {
            let mut value = vec![0; 32 << 10];
            random.fill_bytes(&mut value);
            let changes = [(index.to_be_bytes().to_vec(), Some(value))];
            state.commit(changes.into(), applied(index)).unwrap();
        }
        assert_eq!(state.cache_capacity_bytes(), 2 * MIB);
        let joined = open(1);
        joined.install(&mut export(&state).as_slice()).unwrap();
        assert_eq!(joined.cache_capacity_bytes(), 2 * MIB);
        drop(state);
        assert_eq!(open(0).cache_capacity_bytes(), 2 * MIB);
    }
}
