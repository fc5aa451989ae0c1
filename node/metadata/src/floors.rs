//! Caches the first live key under a prefix (its *floor*), so that scans do not skip the same tombstones repeatedly.
//!
//! Each image deletion scans for the remaining references to its layers. Without this cache, each scan would have to
//! skip the tombstones of all earlier deletions. The cache only saves time, and never changes a result.

use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow};

use parking_lot::RwLock;

use crate::view::{MetadataView, ViewError};

/// The position of a prefix's first live key is cached only if a scan had to skip at least this many tombstones.
/// Skipping fewer tombstones is cheaper than caching.
const SKIPPED_MIN: u64 = 8;
/// The maximum number of cached prefixes. A full cache is cleared, and later scans fill it again.
const FLOORS_MAX: usize = 1024;

/// A scan callback that receives a key and its value, and returns whether to continue.
pub type Visit<'a> = dyn FnMut(&[u8], &[u8]) -> ControlFlow<()> + 'a;

/// A view whose scans are slowed down by the tombstones of deleted keys.
pub trait Stepping: MetadataView {
    /// Scans like [`MetadataView::scan`], but without the cache. Returns the number of tombstones that the scan
    /// skipped. That number includes at least all tombstones before the first live key.
    fn step(
        &self,
        prefix: &[u8],
        after: Option<&[u8]>,
        visit: &mut Visit<'_>,
    ) -> Result<u64, ViewError>;
}

/// Maps each prefix to a lower bound on its live keys, or to `None` if the prefix has no live keys.
#[derive(Debug, Default)]
pub struct Floors(RwLock<BTreeMap<Vec<u8>, Option<Vec<u8>>>>);

impl Floors {
    /// Scans like [`MetadataView::scan`], but starts at the cached lower bound. `view` must be the view that this cache
    /// belongs to.
    pub fn scan(
        &self,
        view: &dyn Stepping,
        prefix: &[u8],
        after: Option<&[u8]>,
        visit: &mut Visit<'_>,
    ) -> Result<(), ViewError> {
        let floor = match self.get(prefix) {
            Some(None) => return Ok(()),
            known => known.flatten(),
        };
        if after.is_some_and(|after| floor.as_deref().is_none_or(|floor| floor <= after)) {
            return view.step(prefix, after, visit).map(drop);
        }
        if let Some(key) = &floor
            && let Some(value) = view.get(key)?
        {
            if visit(key, &value).is_continue() {
                view.step(prefix, Some(key), visit)?;
            }
            return Ok(());
        }
        let mut first = None;
        let skipped = view.step(prefix, floor.as_deref(), &mut |key, value| {
            first.get_or_insert_with(|| key.to_vec());
            visit(key, value)
        })?;
        if floor.is_some() || skipped >= SKIPPED_MIN {
            self.set(prefix, first);
        }
        Ok(())
    }

    /// Lowers the cached bounds so that scans find `key`. It must be called for every key that is written.
    pub fn lower(&mut self, key: &[u8]) {
        let floors = self.0.get_mut();
        // Find all cached prefixes of `key` by searching the sorted map backwards. Every cached prefix of `key` is also
        // a prefix of the nearest map entry before `key`. Each step can therefore shorten the search key to the bytes
        // that `key` and that entry have in common.
        let mut end = Bound::Included(key);
        while let Some((prefix, floor)) = floors
            .range_mut::<[u8], _>((Bound::Unbounded, end))
            .next_back()
        {
            let common = prefix.iter().zip(key).take_while(|(a, b)| a == b).count();
            if common < prefix.len() {
                end = Bound::Included(&key[..common]);
                continue;
            }
            if floor.as_deref().is_none_or(|floor| key < floor) {
                *floor = Some(key.to_vec());
            }
            end = Bound::Excluded(&key[..common]);
        }
    }

    /// Moves the cached bounds out, so that the next version of the view can reuse them.
    pub fn take(&self) -> Floors {
        let mut floors = self.0.write();
        Floors(RwLock::new(std::mem::take(&mut floors)))
    }

    fn get(&self, prefix: &[u8]) -> Option<Option<Vec<u8>>> {
        let floors = self.0.read();
        floors.get(prefix).cloned()
    }

    fn set(&self, prefix: &[u8], floor: Option<Vec<u8>>) {
        let mut floors = self.0.write();
        if floors.len() >= FLOORS_MAX && !floors.contains_key(prefix) {
            floors.clear();
        }
        floors.insert(prefix.to_vec(), floor);
    }
}
