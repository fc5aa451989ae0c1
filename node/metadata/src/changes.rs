//! Writes of one or more entries, readable before they are committed.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow};

use crate::floors::{Floors, Stepping, Visit};
use crate::ids::LogIndex;
use crate::view::{MetadataView, ViewError};

/// Key to new value, or to `None` for a removed key. Ordered, so that a batch is deterministic.
pub type Changes = BTreeMap<Vec<u8>, Option<Vec<u8>>>;

/// A view with uncommitted changes on top: what `apply` reads and writes.
///
/// Several entries can be applied to one overlay and committed as one batch.
pub struct Overlay<'a> {
    base: &'a dyn MetadataView,
    changes: Cow<'a, Changes>,
    floors: Floors,
}

impl<'a> Overlay<'a> {
    /// An overlay without changes.
    pub fn new(base: &'a dyn MetadataView) -> Self {
        Overlay {
            base,
            changes: Cow::default(),
            floors: Floors::default(),
        }
    }

    /// An overlay that starts with the changes of an earlier one. Reading it copies nothing.
    pub fn with_changes(base: &'a dyn MetadataView, changes: &'a Changes) -> Self {
        Overlay {
            changes: Cow::Borrowed(changes),
            ..Overlay::new(base)
        }
    }

    /// Sets `key`.
    pub fn put(&mut self, key: Vec<u8>, value: Vec<u8>) {
        self.floors.lower(&key);
        self.changes.to_mut().insert(key, Some(value));
    }

    /// Removes `key`.
    pub fn delete(&mut self, key: Vec<u8>) {
        self.changes.to_mut().insert(key, None);
    }

    /// Takes over the changes of an overlay on top of this one.
    pub fn extend(&mut self, mut changes: Changes) {
        // A merge in one pass: they can be hundreds of thousands.
        self.changes.to_mut().append(&mut changes);
        self.floors = Floors::default();
    }

    /// The changes, to be committed as one batch.
    pub fn into_changes(self) -> Changes {
        self.changes.into_owned()
    }
}

impl MetadataView for Overlay<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, ViewError> {
        match self.changes.get(key) {
            Some(changed) => Ok(changed.clone()),
            None => self.base.get(key),
        }
    }

    fn scan(
        &self,
        prefix: &[u8],
        after: Option<&[u8]>,
        visit: &mut dyn FnMut(&[u8], &[u8]) -> ControlFlow<()>,
    ) -> Result<(), ViewError> {
        self.floors.scan(self, prefix, after, visit)
    }

    fn applied(&self) -> LogIndex {
        self.base.applied()
    }
}

impl Stepping for Overlay<'_> {
    fn step(
        &self,
        prefix: &[u8],
        after: Option<&[u8]>,
        visit: &mut Visit<'_>,
    ) -> Result<u64, ViewError> {
        let start = match after {
            Some(after) if after >= prefix => Bound::Excluded(after),
            _ => Bound::Included(prefix),
        };
        let mut changed = self
            .changes
            .range::<[u8], _>((start, Bound::Unbounded))
            .take_while(|(key, _)| key.starts_with(prefix))
            .peekable();
        let mut skipped = 0;
        let mut show = |key: &[u8], value: Option<&[u8]>| {
            skipped += u64::from(value.is_none());
            value.map_or(ControlFlow::Continue(()), |value| visit(key, value))
        };
        // Merge: changed keys below `key` come first, a changed `key` replaces or hides the stored one.
        let mut merge = |key: &[u8], stored: &[u8]| {
            while let Some((key, value)) = changed.next_if(|(next, _)| next.as_slice() < key) {
                show(key, value.as_deref())?;
            }
            let change = changed.next_if(|(next, _)| next.as_slice() == key);
            show(
                key,
                change.map_or(Some(stored), |(_, value)| value.as_deref()),
            )
        };
        let mut flow = ControlFlow::Continue(());
        self.base.scan(prefix, after, &mut |key, stored| {
            flow = merge(key, stored);
            flow
        })?;
        if flow.is_continue() {
            let _ = changed.try_for_each(|(key, value)| show(key, value.as_deref()));
        }
        Ok(skipped)
    }
}

#[cfg(test)]
mod tests;
