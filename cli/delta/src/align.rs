//! Finds spans in which a segment mostly equals its window. As in bsdiff, a span continues over scattered changes, such as the
//! addresses in a recompiled program. The search is not part of the format.

use crate::anchors::MIXER;
use crate::bits::word;
use crate::segment::common;

/// Every fourth position of the window is indexed, by 12 bytes.
const STRIDE: usize = 4;
const HASH_BITS: u32 = 20;
const CANDIDATES: usize = 4;
const COMPARED_MAX: usize = 1024;
/// A span scores 1 for an equal byte and -1 for another. Below this, zstd's own matches are cheaper.
const SCORE_MIN: isize = 32;
/// A span ends when it has lost this much of its best score.
const LOSS_MAX: isize = 48;
/// The equal bytes that another offset must gain.
const GAIN_MIN: usize = 10;

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Span {
    /// In the segment.
    pub(crate) at: usize,
    /// In the window.
    pub(crate) from: usize,
    pub(crate) length: usize,
}

impl Span {
    pub(crate) fn end(&self) -> usize {
        self.at + self.length
    }
}

struct Index<'a> {
    old: &'a [u8],
    /// Slots count from 1.
    heads: Vec<u32>,
    earlier: Vec<u32>,
}

fn hash(bytes: &[u8], at: usize) -> usize {
    let mixed = word(bytes, at).wrapping_mul(MIXER) ^ word(bytes, at + 4);
    (mixed.wrapping_mul(MIXER) >> (64 - HASH_BITS)) as usize
}

impl Index<'_> {
    fn new(old: &[u8]) -> Index<'_> {
        let mut heads = vec![0; 1 << HASH_BITS];
        let link = |slot| std::mem::replace(&mut heads[hash(old, slot * STRIDE)], slot as u32 + 1);
        Index {
            old,
            earlier: (0..old.len() / STRIDE).map(link).collect(),
            heads,
        }
    }

    /// The longest exact match at `at`.
    fn find(&self, new: &[u8], at: usize) -> Span {
        let (mut best, mut next) = (Span::default(), self.heads[hash(new, at)]);
        for _ in 0..CANDIDATES {
            let Some(slot) = (next as usize).checked_sub(1) else {
                break;
            };
            let from = slot * STRIDE;
            let length = common(&new[at..], &self.old[from..], COMPARED_MAX);
            if length > best.length {
                best = Span { at, from, length };
            }
            next = self.earlier[slot];
        }
        best
    }
}

/// A span that is being extended. Its length is that of its best score.
#[derive(Default)]
struct Open {
    span: Span,
    score: isize,
    best: isize,
}

impl Open {
    fn source<'a>(&self, old: &'a [u8], at: usize) -> &'a [u8] {
        old.get(self.span.from + at - self.span.at..)
            .unwrap_or_default()
    }

    fn close(&self, spans: &mut Vec<Span>) {
        spans.extend((self.best >= SCORE_MIN).then_some(self.span));
    }

    /// Extends an exact match backwards, but not before `floor`.
    fn around(found: Span, new: &[u8], old: &[u8], floor: usize) -> Open {
        let (mut score, mut best, mut back) = (0, 0, 0);
        for (steps, (a, b)) in new[floor..found.at]
            .iter()
            .rev()
            .zip(old[..found.from].iter().rev())
            .enumerate()
        {
            score += if a == b { 1 } else { -1 };
            if score > best {
                (best, back) = (score, steps + 1);
            } else if score < best - LOSS_MAX {
                break;
            }
        }
        Open {
            span: Span {
                at: found.at - back,
                from: found.from - back,
                length: back,
            },
            score: best,
            best,
        }
    }
}

fn equal_bytes(a: &[u8], b: &[u8], limit: usize) -> usize {
    a.iter().zip(b).take(limit).filter(|(x, y)| x == y).count()
}

/// Ascending, without overlaps.
pub(crate) fn align(new: &[u8], old: &[u8]) -> Vec<Span> {
    let (index, mut spans, mut open) = (Index::new(old), Vec::new(), Open::default());
    let (mut at, mut probed) = (0, 0);
    while at < new.len() {
        let run = common(&new[at..], open.source(old, at), usize::MAX);
        at += run;
        open.score += run as isize;
        if open.score > open.best {
            (open.best, open.span.length) = (open.score, at - open.span.at);
        }
        // Lookups miss the cache, so there are none while two thirds still agree.
        if equal_bytes(&new[at..], open.source(old, at), 64) < 44 {
            let probes = probed.max(at)..new.len().min(at + STRIDE);
            probed = probes.end;
            let is_better = |found: &Span| {
                found.length
                    >= GAIN_MIN
                        + equal_bytes(&new[found.at..], open.source(old, found.at), found.length)
            };
            let found = probes
                .map(|probe| index.find(new, probe))
                .max_by_key(|found| found.length);
            if let Some(found) = found.filter(|found| found.length >= 16).filter(is_better) {
                open.close(&mut spans);
                (open, at) = (
                    Open::around(found, new, old, spans.last().map_or(0, Span::end)),
                    found.at,
                );
                continue;
            }
        }
        (at, open.score) = (at + 1, open.score - 1);
        if open.score < 0.max(open.best - LOSS_MAX) {
            open.close(&mut spans);
            let span = Span {
                at,
                from: open.span.from + at - open.span.at,
                length: 0,
            };
            open = Open {
                span,
                ..Open::default()
            };
        }
    }
    open.close(&mut spans);
    spans
}
