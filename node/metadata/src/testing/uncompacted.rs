//! A state that keeps its deleted keys, as RocksDB does until a compaction, and counts every step.

use std::cell::Cell;
use std::ops::Bound;

use crate::changes::Changes;
use crate::floors::{Floors, Stepping, Visit};
use crate::ids::LogIndex;
use crate::view::{MetadataView, ViewError};

#[derive(Default)]
pub(crate) struct Uncompacted {
    keys: Changes,
    floors: Floors,
    applied: LogIndex,
    steps: Cell<u64>,
}

impl Uncompacted {
    /// Writes count as steps.
    pub(crate) fn commit(&mut self, changes: Changes) {
        for (key, value) in changes {
            self.count();
            if value.is_some() {
                self.floors.lower(&key);
            }
            self.keys.insert(key, value);
        }
        self.applied.0 += 1;
    }

    /// Lookups, seeks and keys passed, deleted or not, since the last call.
    pub(crate) fn take_steps(&self) -> u64 {
        self.steps.take()
    }

    fn count(&self) {
        self.steps.set(self.steps.get() + 1);
    }
}

impl MetadataView for Uncompacted {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, ViewError> {
        self.count();
        Ok(self.keys.get(key).cloned().flatten())
    }

    fn scan(
        &self,
        prefix: &[u8],
        after: Option<&[u8]>,
        visit: &mut Visit<'_>,
    ) -> Result<(), ViewError> {
        self.floors.scan(self, prefix, after, visit)
    }

    fn applied(&self) -> LogIndex {
        self.applied
    }
}

impl Stepping for Uncompacted {
    fn step(
        &self,
        prefix: &[u8],
        after: Option<&[u8]>,
        visit: &mut Visit<'_>,
    ) -> Result<u64, ViewError> {
        self.count();
        let after = after.filter(|after| *after >= prefix);
        let start = after.map_or(Bound::Included(prefix), Bound::Excluded);
        let keys = self.keys.range::<[u8], _>((start, Bound::Unbounded));
        let mut skipped = 0;
        for (key, value) in keys.take_while(|(key, _)| key.starts_with(prefix)) {
            self.count();
            match value {
                Some(value) if visit(key, value).is_break() => break,
                Some(_) => {}
                None => skipped += 1,
            }
        }
        Ok(skipped)
    }
}
