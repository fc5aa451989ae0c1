//! One snapshot for all readers between two commits, with the values that they looked up.
//!
//! A request reads the same few keys several times, and a snapshot of its own would take RocksDB's mutex twice each time.

use std::collections::HashMap;
use std::ops::ControlFlow;
use std::sync::{Arc, PoisonError, RwLock};

use metadata::ids::LogIndex;
use metadata::view::{MetadataView, ViewError};

use super::generation::Generation;
use super::state::RocksView;

/// The lookups are forgotten when they outgrow this.
const LOOKUPS_BYTES: usize = 1 << 20;
const VALUE_MAX_BYTES: usize = 16 << 10;
/// The map's slot and two allocations.
const OVERHEAD_BYTES: usize = 96;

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
}

#[derive(Default)]
struct Lookups {
    values: HashMap<Vec<u8>, Option<Vec<u8>>>,
    bytes: usize,
}

impl Version {
    pub(super) fn of(generation: Arc<Generation>) -> Result<Version, ViewError> {
        Ok(Version {
            snapshot: Snapshot::try_new(generation, |held| RocksView::new(held.database()))?,
            lookups: RwLock::default(),
        })
    }

    fn remember(&self, key: &[u8], value: Option<&Vec<u8>>) {
        let bytes = key.len() + value.map_or(0, Vec::len) + OVERHEAD_BYTES;
        if bytes > VALUE_MAX_BYTES {
            return;
        }
        let Ok(mut lookups) = self.lookups.try_write() else {
            return;
        };
        if lookups.bytes + bytes > LOOKUPS_BYTES {
            *lookups = Lookups::default();
        }
        lookups.bytes += bytes;
        lookups.values.insert(key.to_vec(), value.cloned());
    }
}

impl MetadataView for Version {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, ViewError> {
        let lookups = self.lookups.read().unwrap_or_else(PoisonError::into_inner);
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
        self.snapshot.borrow_dependent().scan(prefix, after, visit)
    }

    fn applied(&self) -> LogIndex {
        self.snapshot.borrow_dependent().applied()
    }
}
