//! Samples uncompressed data with a rolling hash. The samples, called anchors, locate content that two layers share
//! even if it has moved. Sampling can be changed without changing the patch format.

use std::collections::BTreeMap;
use std::io::Read;

use crate::error::Result;
use crate::inflate::Inflater;

pub(crate) const MIXER: u64 = 0x9e37_79b9_7f4a_7c15;
const SKETCH_ANCHORS: usize = 1 << 14;

const GEAR: [u64; 256] = {
    let (mut table, mut state, mut byte) = ([0; 256], MIXER, 0);
    while byte < 256 {
        state = (state ^ state >> 29).wrapping_mul(MIXER);
        table[byte] = state;
        byte += 1;
    }
    table
};

/// Returns the hashes of sampled positions in `bytes`. A rolling (gear) hash over 32 bytes selects about one position
/// in 256.
fn keys(bytes: &[u8]) -> Vec<u32> {
    let (mut hash, mut keys) = (0_u64, Vec::new());
    for byte in bytes {
        hash = (hash << 2).wrapping_add(GEAR[usize::from(*byte)]);
        if hash >> 56 == 0 {
            keys.push((hash.wrapping_mul(MIXER) >> 32) as u32);
        }
    }
    keys.dedup();
    keys
}

/// An index from sampled content hashes (keys) to the pages that contain them. Whenever the index is full, it lowers
/// `ceiling` and keeps only the keys below that value.
pub(crate) struct Anchors {
    entries: Vec<(u32, u32)>,
    capacity: usize,
    ceiling: u32,
}

impl Anchors {
    pub(crate) fn new(capacity: usize) -> Anchors {
        Anchors {
            entries: Vec::new(),
            capacity,
            ceiling: u32::MAX,
        }
    }

    pub(crate) fn add(&mut self, bytes: &[u8], page: u32) {
        for key in keys(bytes) {
            if self.entries.len() == self.capacity {
                self.sort();
                if let Some((middle, _)) = self.entries.get(self.capacity / 2) {
                    self.ceiling = *middle;
                    self.entries.truncate(self.capacity / 2);
                }
            }
            if key < self.ceiling {
                self.entries.push((key, page));
            }
        }
    }

    /// Sorts and deduplicates the entries. Must be called after the last `add` and before any lookup.
    pub(crate) fn sort(&mut self) {
        self.entries.sort_unstable();
        self.entries.dedup();
    }

    /// Returns a page that contains `key`. If several pages do, returns the one closest to the page `near`.
    fn find(&self, key: u32, near: u32) -> Option<u32> {
        let at = self.entries.partition_point(|entry| *entry < (key, near));
        let around = self.entries[at.saturating_sub(1)..].iter().take(2);
        around
            .filter(|entry| entry.0 == key)
            .map(|entry| entry.1)
            .min_by_key(|page| page.abs_diff(near))
    }

    /// Selects up to `limit` of the base layer's `total` pages: the pages that share the most content with `bytes`, and
    /// their neighbours. Returns the page numbers in ascending order.
    pub(crate) fn pages_for(&self, bytes: &[u8], total: u32, limit: usize) -> Vec<u32> {
        if total as usize <= limit {
            return (0..total).collect();
        }
        let (mut hits, mut near, mut previous) = (BTreeMap::<u32, u32>::new(), 0, 0_u32);
        for key in keys(bytes).into_iter().filter(|key| *key < self.ceiling) {
            if let Some(page) = self.find(key, near) {
                *hits.entry(page).or_default() += 1;
                // Update `near` only if two consecutive hits are on nearby pages. Otherwise one stray hit would
                // redirect the search to a different copy of repeated content.
                if page.abs_diff(previous) <= 2 {
                    near = page;
                }
                previous = page;
            }
        }
        let mut scores = BTreeMap::<u32, u32>::new();
        for (page, count) in hits {
            for other in page.saturating_sub(2)..total.min(page + 3) {
                *scores.entry(other).or_default() += count << (4 - 2 * page.abs_diff(other));
            }
        }
        let mut pages = Vec::from_iter(scores.keys().copied());
        pages.sort_by_key(|page| std::cmp::Reverse(scores[page]));
        pages.truncate(limit);
        pages.sort_unstable();
        pages
    }
}

/// A sample of a layer's content, at most 128 KiB in size. Sketches are compared to choose the most similar base layer
/// for a patch.
pub struct Sketch(Anchors);

impl Sketch {
    /// Reads a whole layer and samples its content. Fails early if the layer is neither gzip nor tar.
    pub fn of(layer: impl Read) -> Result<Sketch> {
        let (mut inflater, mut anchors) = (Inflater::new(layer)?, Anchors::new(SKETCH_ANCHORS));
        while let Some(segment) = inflater.next_segment()? {
            anchors.add(&segment.plain[segment.history..], 0);
        }
        anchors.sort();
        Ok(Sketch(anchors))
    }

    /// Estimates the percentage (0 to 100) of this layer's content that also occurs in `base`.
    pub fn percent_in(&self, base: &Sketch) -> usize {
        let comparable = self
            .0
            .entries
            .iter()
            .take_while(|(key, _)| *key < base.0.ceiling);
        let shared = comparable
            .clone()
            .filter(|(key, _)| base.0.find(*key, 0).is_some());
        100 * shared.count() / comparable.count().max(1)
    }
}
