//! A hash chain, as used by deflate compressors. It lists the LZ77 matches that the original compressor could have
//! chosen at a position.
//!
//! The decoder must compute the same lists, so any change in behaviour here changes the patch format.

use crate::bits::word;
use crate::segment::{HISTORY, MATCH_MAX, common};

const HASH_BITS: u32 = 16;
const DEPTH: usize = 128;

/// The candidate LZ77 matches at one position. A match is a candidate if it is longer than every match at a shorter
/// distance.
#[derive(Default)]
pub(crate) struct Candidates {
    at: Option<usize>,
    /// The distances of the candidate matches, in ascending order.
    pub(crate) distances: Vec<usize>,
    /// The length of the longest candidate match, or 0 if there are no candidates.
    pub(crate) longest: usize,
}

pub(crate) struct Chain<'a> {
    plain: &'a [u8],
    /// The minimum match length that the original compressor searched for: 3 bytes for zlib, 4 for Go's compressor.
    shortest: usize,
    /// The hash table. Each entry is `position + 1` for the latest position with that hash, or 0 if no position has
    /// that hash.
    heads: Box<[u32; 1 << HASH_BITS]>,
    /// For each position, the distance back to the previous position with the same hash.
    links: Box<[u16; 2 * HISTORY]>,
    inserted: usize,
    /// The candidates of the last two positions. They are cached because lazy matching looks one byte ahead, and so
    /// queries each position twice.
    cache: [Candidates; 2],
}

impl Chain<'_> {
    pub(crate) fn new(plain: &[u8], shortest: usize) -> Chain<'_> {
        Chain {
            plain,
            shortest,
            heads: Box::new([0; _]),
            links: Box::new([0; _]),
            inserted: 0,
            cache: Default::default(),
        }
    }

    fn insert_through(&mut self, at: usize) {
        for position in self.inserted.max(at.saturating_sub(HISTORY))..at + 1 {
            let start = (word(self.plain, position) as u32) << (32 - 8 * self.shortest);
            let head =
                &mut self.heads[(start.wrapping_mul(0x9e37_79b1) >> (32 - HASH_BITS)) as usize];
            self.links[position % (2 * HISTORY)] = (position as u32 + 1 - *head).min(0xffff) as u16;
            *head = position as u32 + 1;
        }
        self.inserted = self.inserted.max(at + 1);
    }

    /// Returns the distances to up to `DEPTH` earlier positions that have the same hash as `at`, nearest first.
    /// [`Chain::candidates`] must have been called for `at`.
    pub(crate) fn distances(&self, at: usize) -> impl Iterator<Item = usize> {
        let (mut distance, farthest) = (0, at.min(HISTORY));
        (0..DEPTH).map_while(move |_| {
            distance += usize::from(self.links[(at - distance) % (2 * HISTORY)]);
            (distance <= farthest).then_some(distance)
        })
    }

    pub(crate) fn candidates(&mut self, at: usize) -> &Candidates {
        if self.cache[at % 2].at != Some(at) {
            self.insert_through(at);
            let mut distances = std::mem::take(&mut self.cache[at % 2].distances);
            distances.clear();
            let (ahead, mut best) = (
                &self.plain[at..self.plain.len().min(at + MATCH_MAX)],
                self.shortest - 1,
            );
            for distance in self.distances(at) {
                let Some(&next) = ahead.get(best) else { break };
                if self.plain[at - distance + best] == next {
                    let length = common(ahead, &self.plain[at - distance..], MATCH_MAX);
                    if length > best {
                        best = length;
                        distances.push(distance);
                    }
                }
            }
            let longest = if distances.is_empty() { 0 } else { best };
            self.cache[at % 2] = Candidates {
                at: Some(at),
                distances,
                longest,
            };
        }
        &self.cache[at % 2]
    }
}
