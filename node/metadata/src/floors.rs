//! Where the live keys under a prefix begin, so that a scan does not step over the same deleted keys again and again.
//!
//! "Does anything still name this layer?" is asked once for each deleted image, and each answer would cost as much as all
//! deletes before it. A floor is only a shortcut: no result depends on whether it is known.

use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow};

use parking_lot::RwLock;

use crate::view::{MetadataView, ViewError};

/// Stepping over fewer deleted keys is cheaper than remembering them.
const SKIPPED_MIN: u64 = 8;
/// With more, all are forgotten, and those in use are found again.
const FLOORS_MAX: usize = 1024;

/// Sees a key and its value, and says whether to go on.
pub type Visit<'a> = dyn FnMut(&[u8], &[u8]) -> ControlFlow<()> + 'a;

/// A view in which deleted keys cost time.
pub trait Stepping: MetadataView {
    /// [`MetadataView::scan`] without floors. Returns how many deleted keys it stepped over, at least before the first live one.
    fn step(
        &self,
        prefix: &[u8],
        after: Option<&[u8]>,
        visit: &mut Visit<'_>,
    ) -> Result<u64, ViewError>;
}

/// For each prefix, a key below which none is live; `None` if none is at all.
#[derive(Debug, Default)]
pub struct Floors(RwLock<BTreeMap<Vec<u8>, Option<Vec<u8>>>>);

impl Floors {
    /// [`MetadataView::scan`] of the view that these floors belong to.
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

    /// Must be called for every key that is written.
    pub fn lower(&mut self, key: &[u8]) {
        let floors = self.0.get_mut();
        // Every prefix of `key` is also a prefix of the entry just before it, so each step shortens the search key.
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

    /// Moves the floors out, for the next version of the view.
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
