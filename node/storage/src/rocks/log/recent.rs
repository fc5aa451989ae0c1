//! Caches the newest log entries in memory. Right after an entry is written, it is read once for each peer and once to
//! be applied.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;

const BYTES_MAX: usize = 1 << 20;
const ENTRIES_MAX: usize = 1024;

/// A bounded cache of the newest log entries, with consecutive indexes.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Recent {
    entries: VecDeque<(u64, Bytes)>,
    bytes: usize,
}

impl Recent {
    pub(super) fn push(&mut self, index: u64, entry: Bytes) {
        if self
            .entries
            .back()
            .is_some_and(|(last, _)| last + 1 != index)
        {
            *self = Recent::default();
        }
        self.bytes += entry.len();
        self.entries.push_back((index, entry));
        while self.bytes > BYTES_MAX || self.entries.len() > ENTRIES_MAX {
            self.bytes -= self.entries.pop_front().map_or(0, |(_, entry)| entry.len());
        }
    }

    /// Reads entries from the cache, with the same result as `LogStore::read`. `range` must exist in the log. Returns
    /// `None` if the first entry of the range is not cached.
    pub(super) fn read(&self, range: &Range<u64>, max_bytes: usize) -> Option<Vec<(u64, Bytes)>> {
        let skipped = usize::try_from(range.start.checked_sub(self.entries.front()?.0)?).ok()?;
        let mut bytes: usize = 0;
        let found = self
            .entries
            .iter()
            .skip(skipped)
            .take_while(|(index, entry)| {
                bytes = bytes.saturating_add(entry.len());
                range.contains(index) && (*index == range.start || bytes <= max_bytes)
            });
        Some(Vec::from_iter(found.cloned())).filter(|found| !found.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_serves_what_is_left_of_the_newest_run_of_entries() {
        let mut recent = Recent::default();
        (1..=5).for_each(|index| recent.push(index, vec![0; BYTES_MAX / 4].into()));
        let read = |recent: &Recent, range, max_bytes| {
            let found = recent.read(&range, max_bytes)?;
            Some(Vec::from_iter(found.into_iter().map(|(index, _)| index)))
        };
        assert_eq!(read(&recent, 1..6, usize::MAX), None);
        assert_eq!(read(&recent, 3..5, usize::MAX), Some(vec![3, 4]));
        assert_eq!(read(&recent, 2..6, BYTES_MAX / 2), Some(vec![2, 3]));
        assert_eq!(read(&recent, 2..6, 0), Some(vec![2]));
        // After a truncation.
        recent.push(4, Bytes::new());
        assert_eq!(
            [3, 4].map(|first| read(&recent, first..5, 1)),
            [None, Some(vec![4])]
        );
    }
}
