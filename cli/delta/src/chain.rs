//! A hash chain like those of deflate compressors, which lists the matches that one could have chosen.
//!
//! Everything here is part of the format.

use crate::bits::word;
use crate::segment::{HISTORY, MATCH_MAX, common};

const HASH_BITS: u32 = 16;
const DEPTH: usize = 128;

/// The matches at one position that are longer than all nearer ones.
#[derive(Default)]
pub(crate) struct Candidates {
    at: Option<usize>,
    /// Ascending.
    pub(crate) distances: Vec<usize>,
    /// 0 without any.
    pub(crate) longest: usize,
}

pub(crate) struct Chain<'a> {
    plain: &'a [u8],
    /// 3 for zlib, 4 for Go.
    shortest: usize,
    /// Positions count from 1.
    heads: Box<[u32; 1 << HASH_BITS]>,
    /// The distance to the previous position with the same hash.
    links: Box<[u16; 2 * HISTORY]>,
    inserted: usize,
    /// Lazy matching looks at each position twice.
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

    /// All distances with the same hash, nearest first. Call [`Chain::candidates`] before.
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
