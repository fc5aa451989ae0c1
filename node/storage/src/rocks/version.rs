//! Shares one RocksDB snapshot among all readers between two commits, and caches the values and short scans that they
//! read.
//!
//! A request reads the same few keys several times, and a separate snapshot for each read would lock RocksDB's mutex
//! twice. A commit updates the cache and passes it on to the next snapshot (decision 50).

use std::collections::{BTreeMap, HashMap};
use std::ops::{Bound, ControlFlow};
use std::sync::Arc;

use metadata::changes::Changes;
use metadata::floors::Floors;
use metadata::ids::LogIndex;
use metadata::view::{MetadataView, ViewError};
use parking_lot::RwLock;
use quick_cache::DefaultHashBuilder;

use super::generation::Generation;
use super::state::RocksView;

/// The maximum size of the lookup cache, in bytes. The cache is cleared when it would grow larger.
const LOOKUPS_BYTES: usize = 2 << 20;
const VALUE_MAX_BYTES: usize = 16 << 10;
/// The estimated overhead of a cache entry in bytes: its slot in the map, and two allocations.
const OVERHEAD_BYTES: usize = 96;

/// The first rows under a prefix.
#[derive(Clone)]
struct Rows {
    first: Arc<[(Vec<u8>, Vec<u8>)]>,
    /// False if the reader stopped the scan, so that more rows may follow.
    is_complete: bool,
}

self_cell::self_cell!(
    struct Snapshot {
        owner: Arc<Generation>,
        #[covariant]
        dependent: RocksView,
    }
);

/// The state as of one commit.
pub(super) struct Version {
    snapshot: Snapshot,
    lookups: RwLock<Lookups>,
    pub(super) floors: Floors,
}

#[derive(Default)]
struct Lookups {
    values: HashMap<Vec<u8>, Option<Vec<u8>>, DefaultHashBuilder>,
    bytes: usize,
    /// The cached scans: for each prefix, its rows and their size in bytes.
    scans: BTreeMap<Vec<u8>, (Rows, usize)>,
}

fn size_of_entry(key: &[u8], value: Option<&[u8]>) -> usize {
    key.len() + value.map_or(0, <[u8]>::len) + OVERHEAD_BYTES
}

impl Lookups {
    /// Reserves cache space for an entry, and clears the cache first if it is full. Returns false if the entry is too
    /// large to cache.
    fn reserve(&mut self, bytes: usize) -> bool {
        if bytes > VALUE_MAX_BYTES {
            return false;
        }
        if self.bytes + bytes > LOOKUPS_BYTES {
            *self = Lookups::default();
        }
        self.bytes += bytes;
        true
    }

    fn insert(&mut self, key: Vec<u8>, value: Option<Vec<u8>>) {
        if self.reserve(size_of_entry(&key, value.as_deref())) {
            self.values.insert(key, value);
        }
    }

    fn apply(&mut self, changes: Changes) {
        for (key, value) in changes {
            self.forget_scans_over(&key);
            if let Some(old) = self.values.remove(&key) {
                self.bytes -= size_of_entry(&key, old.as_deref());
                self.insert(key, value);
            }
        }
    }

    /// Removes each cached scan whose prefix is a prefix of `key`. Such a prefix must also be a prefix of the closest
    /// map entry at or before `key`. Each step of the loop can therefore shorten `key` to the part that it shares with
    /// that entry.
    fn forget_scans_over(&mut self, mut key: &[u8]) {
        while let Some((before, _)) = self
            .scans
            .range::<[u8], _>((Bound::Unbounded, Bound::Included(key)))
            .next_back()
        {
            key = &key[..before.iter().zip(key).take_while(|(a, b)| a == b).count()];
            self.bytes -= self.scans.remove(key).map_or(0, |(_, bytes)| bytes);
        }
    }

    fn rows(&self, prefix: &[u8]) -> Option<Rows> {
        self.scans.get(prefix).map(|(rows, _)| rows.clone())
    }
}

impl Version {
    pub(super) fn of(generation: Arc<Generation>, floors: Floors) -> Result<Version, ViewError> {
        Ok(Version {
            snapshot: Snapshot::try_new(generation, |held| RocksView::new(held.database()))?,
            lookups: RwLock::default(),
            floors,
        })
    }

    /// Takes over the lookup cache of `previous` and updates it. `changes` must include every difference between the
    /// two versions.
    pub(super) fn after(self, previous: &Version, changes: Changes) -> Version {
        let mut lookups = std::mem::take(&mut *previous.lookups.write());
        lookups.apply(changes);
        Version {
            lookups: RwLock::new(lookups),
            ..self
        }
    }

    fn remember(&self, key: &[u8], value: Option<&Vec<u8>>) {
        if value.is_none_or(|value| value.len() < VALUE_MAX_BYTES)
            && let Some(mut lookups) = self.lookups.try_write()
        {
            lookups.insert(key.to_vec(), value.cloned());
        }
    }

    fn remember_scan(&self, prefix: &[u8], rows: Rows, bytes: usize) {
        if let Some(mut lookups) = self.lookups.try_write()
            && lookups.reserve(bytes)
        {
            let replaced = lookups.scans.insert(prefix.to_vec(), (rows, bytes));
            lookups.bytes -= replaced.map_or(0, |(_, bytes)| bytes);
        }
    }
}

impl MetadataView for Version {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, ViewError> {
        let lookups = self.lookups.read();
        if let Some(value) = lookups.values.get(key) {
            return Ok(value.clone());
        }
        drop(lookups);
        let value = self.snapshot.borrow_dependent().get(key)?;
        self.remember(key, value.as_ref());
        Ok(value)
    }

    fn scan(
        &self,
        prefix: &[u8],
        after: Option<&[u8]>,
        visit: &mut dyn FnMut(&[u8], &[u8]) -> ControlFlow<()>,
    ) -> Result<(), ViewError> {
        let view = self.snapshot.borrow_dependent();
        if after.is_some() {
            return self.floors.scan(view, prefix, after, visit);
        }
        let (known, mut rows) = (self.lookups.read().rows(prefix), Vec::new());
        if let Some(Rows { first, is_complete }) = known {
            let flow = first.iter().try_for_each(|(key, value)| visit(key, value));
            if flow.is_break() || is_complete {
                return Ok(());
            }
            rows = first.to_vec();
        }
        let sizes = rows
            .iter()
            .map(|(key, value)| size_of_entry(key, Some(value)));
        let mut bytes = size_of_entry(prefix, None) + sizes.sum::<usize>();
        let (last, mut is_complete) = (rows.last().map(|(key, _)| key.clone()), true);
        self.floors
            .scan(view, prefix, last.as_deref(), &mut |key, value| {
                bytes += size_of_entry(key, Some(value));
                if bytes <= VALUE_MAX_BYTES {
                    rows.push((key.to_vec(), value.to_vec()));
                }
                let flow = visit(key, value);
                is_complete = flow.is_continue();
                flow
            })?;
        // Cache a stopped scan only if it read one row, because pulls often check whether a prefix has any row. Longer
        // partial scans are seldom repeated.
        if bytes <= VALUE_MAX_BYTES && (is_complete || rows.len() == 1) {
            let first = rows.into();
            self.remember_scan(prefix, Rows { first, is_complete }, bytes);
        }
        Ok(())
    }

    fn applied(&self) -> LogIndex {
        self.snapshot.borrow_dependent().applied()
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::{btree_map, vec};
    use proptest::prelude::*;

    use super::*;
    use crate::contract::state::applied;
    use crate::memory::MemoryStateStore;
    use crate::rocks::{RocksState, StorageOptions};
    use crate::state::StateStore;

    /// The key's value, then up to `limit` rows under it.
    fn observe(view: &dyn MetadataView, key: &[u8], limit: usize) -> Vec<Option<Vec<u8>>> {
        let mut seen = vec![view.get(key).unwrap()];
        view.scan(key, None, &mut |key, value| {
            seen.push(Some([key, value].concat()));
            if seen.len() > limit {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            }
        })
        .unwrap();
        seen
    }

    fn step() -> impl Strategy<Value = (Changes, Vec<(Vec<u8>, usize)>)> {
        let value = (
            any::<u8>(),
            prop_oneof![9 => Just(1), 1 => Just(VALUE_MAX_BYTES)],
        )
            .prop_map(|(byte, len)| vec![byte; len]);
        (
            btree_map(
                vec(0..3_u8, 1..5),
                proptest::option::weighted(0.3, value),
                0..4,
            ),
            vec((vec(0..3_u8, 0..4), prop_oneof![Just(1), 1..9_usize]), 0..9),
        )
    }

    fn run(
        state: &dyn StateStore,
        changes: &Changes,
        reads: &[(Vec<u8>, usize)],
    ) -> Vec<Option<Vec<u8>>> {
        state.commit(changes.clone(), applied(1)).unwrap();
        let mut seen = Vec::new();
        state
            .read(&mut |view| {
                seen.extend(
                    reads
                        .iter()
                        .flat_map(|(key, limit)| observe(view, key, *limit)),
                );
                Ok(())
            })
            .unwrap();
        seen
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(16))]

        #[test]
        fn inherited_lookups_are_never_stale(steps in vec(step(), 200)) {
            let directory = tempfile::tempdir().unwrap();
            let state = RocksState::open(directory.path(), &StorageOptions::default()).unwrap();
            let model = MemoryStateStore::default();
            for (changes, reads) in &steps {
                prop_assert!(run(&state, changes, reads) == run(&model, changes, reads));
            }
        }
    }

    #[test]
    fn an_old_reader_and_a_large_commit_leave_nothing_stale() {
        let directory = tempfile::tempdir().unwrap();
        let state = RocksState::open(directory.path(), &StorageOptions::default()).unwrap();
        for count in [1, 2, 5000_u16] {
            let value = Some(count.to_be_bytes().to_vec());
            let changes: Changes = (0..count)
                .map(|key| (key.to_be_bytes().to_vec(), value.clone()))
                .collect();
            state
                .read(&mut |old| {
                    let before = observe(old, &[0, 0], 9);
                    state.commit(changes.clone(), applied(1)).unwrap();
                    assert_eq!(observe(old, &[0, 0], 9), before);
                    Ok(())
                })
                .unwrap();
            assert_eq!(run(&state, &Changes::new(), &[(vec![0, 0], 9)])[0], value);
        }
    }
}
