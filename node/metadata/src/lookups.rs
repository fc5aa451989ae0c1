//! Answers many lookups with a few scans. Digests are random, so each separate lookup would search the database from
//! its top, whereas sorted lookups mostly find their row a few steps after the previous one.

use std::ops::ControlFlow;

use crate::scan;
use crate::view::{MetadataView, ViewError};

/// A scan ends after this many rows that nobody asked for, because a new scan then reaches the next wanted row sooner.
const PASSED_MAX: usize = 32;

/// A key and its value.
pub(crate) type Row<'a> = (&'a [u8], &'a [u8]);

/// Queued lookups. Each has a key prefix, and a note that tells the caller what the lookup is for.
pub(crate) struct Lookups<T>(Vec<(Vec<u8>, T)>);

impl<T> Default for Lookups<T> {
    fn default() -> Self {
        Lookups(Vec::new())
    }
}

impl<T> Lookups<T> {
    /// Queues a lookup of the first row whose key starts with `prefix`, which must begin with a table's byte.
    pub(crate) fn add(&mut self, prefix: Vec<u8>, note: T) {
        self.0.push((prefix, note));
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    /// Empties the queue without reading anything.
    pub(crate) fn drain(&mut self) -> impl Iterator<Item = (Vec<u8>, T)> {
        self.0.drain(..)
    }

    /// Calls `visit` with each lookup's prefix, note and row, in the order of the prefixes. Empties the queue.
    pub(crate) fn read(
        &mut self,
        view: &dyn MetadataView,
        mut visit: impl FnMut(&[u8], T, Option<Row<'_>>) -> Result<(), ViewError>,
    ) -> Result<(), ViewError> {
        self.0.sort_unstable_by(|a, b| a.0.cmp(&b.0));
        let mut wanted = self.0.drain(..).peekable();
        while let Some((first, _)) = wanted.peek() {
            // A scan starts strictly after its start key, so drop the last byte to get a key that sorts before the
            // wanted one.
            let (table, start) = (first[..1].to_vec(), first[..first.len() - 1].to_vec());
            let (mut passed, mut has_ended) = (None, true);
            scan::visit(view, &table, Some(&start), &mut |key, value| {
                passed = passed.map(|rows| rows + 1);
                while let Some((prefix, note)) = wanted.next_if(|(next, _)| next[..] <= *key) {
                    visit(
                        &prefix,
                        note,
                        key.starts_with(&prefix).then_some((key, value)),
                    )?;
                    passed = Some(0);
                }
                let has_more = wanted.peek().is_some_and(|(next, _)| next[0] == table[0]);
                has_ended = has_more && passed < Some(PASSED_MAX);
                Ok(if has_ended {
                    ControlFlow::Continue(())
                } else {
                    ControlFlow::Break(())
                })
            })?;
            while let Some((prefix, note)) =
                wanted.next_if(|(next, _)| has_ended && next[0] == table[0])
            {
                visit(&prefix, note, None)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::ids::LogIndex;
    use crate::memory::MemoryView;
    use crate::view::Counted;

    fn view_of(keys: impl IntoIterator<Item = Vec<u8>>) -> MemoryView {
        let mut view = MemoryView::new();
        let rows = keys.into_iter().map(|key| (key.clone(), Some(key)));
        view.commit(rows.collect(), LogIndex(1));
        view
    }

    /// Returns the key that each lookup finds.
    fn found(view: &dyn MetadataView, prefixes: &[Vec<u8>]) -> Vec<Option<Vec<u8>>> {
        let (mut lookups, mut found) = (Lookups::default(), Vec::new());
        for (at, prefix) in prefixes.iter().enumerate() {
            lookups.add(prefix.clone(), at);
        }
        let note = |_: &[u8], at, row: Option<Row<'_>>| {
            found.push((at, row.map(|(key, _)| key.to_vec())));
            Ok(())
        };
        lookups.read(view, note).unwrap();
        found.sort();
        found.into_iter().map(|(_, key)| key).collect()
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(7), ..ProptestConfig::default() })]
        #[test]
        fn a_batch_finds_what_separate_lookups_find(
            keys in vec(vec(0..5u8, 1..6), 0..600),
            prefixes in vec(vec(0..6u8, 1..6), 0..30),
        ) {
            let view = view_of(keys);
            let separate = prefixes.iter().map(|prefix| scan::first_key(&view, prefix).unwrap());
            prop_assert_eq!(found(&view, &prefixes), Vec::from_iter(separate));
        }
    }

    #[test]
    fn a_few_lookups_do_not_read_the_whole_table() {
        let key = |number: u32| [&[1][..], &number.to_be_bytes(), &[0]].concat();
        let view = view_of((0..10_000).map(key));
        let counted = Counted::new(&view);
        let wanted = [0, 5000, 9999].map(key);
        assert_eq!(found(&counted, &wanted), wanted.clone().map(Some));
        assert!(counted.reads() < 4 * PASSED_MAX as u64);
    }
}
