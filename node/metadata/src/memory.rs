//! The replicated state in memory.

#[cfg(feature = "doubles")]
mod log;

use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow};

#[cfg(feature = "doubles")]
pub use self::log::MemoryLog;
use crate::changes::Changes;
use crate::ids::LogIndex;
use crate::view::{MetadataView, ViewError};

/// The whole state as an ordered map.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemoryView {
    pairs: BTreeMap<Vec<u8>, Vec<u8>>,
    applied: LogIndex,
}

impl MemoryView {
    /// The empty state at index zero.
    pub fn new() -> MemoryView {
        MemoryView::default()
    }

    /// Makes the changes of entries up to `applied` visible.
    pub fn commit(&mut self, changes: Changes, applied: LogIndex) {
        for (key, value) in changes {
            match value {
                Some(value) => self.pairs.insert(key, value),
                None => self.pairs.remove(&key),
            };
        }
        self.applied = applied;
    }
}

impl MetadataView for MemoryView {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, ViewError> {
        Ok(self.pairs.get(key).cloned())
    }

    fn scan(
        &self,
        prefix: &[u8],
        after: Option<&[u8]>,
        visit: &mut dyn FnMut(&[u8], &[u8]) -> ControlFlow<()>,
    ) -> Result<(), ViewError> {
        let start = match after {
            Some(after) if after >= prefix => Bound::Excluded(after),
            _ => Bound::Included(prefix),
        };
        for (key, value) in self.pairs.range::<[u8], _>((start, Bound::Unbounded)) {
            if !key.starts_with(prefix) || visit(key, value).is_break() {
                break;
            }
        }
        Ok(())
    }

    fn applied(&self) -> LogIndex {
        self.applied
    }
}
