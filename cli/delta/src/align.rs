//! Finds spans: ranges of the new layer's segment that are nearly equal to a range of the base layer. As in bsdiff, a
//! span continues across scattered changes, such as the addresses in a recompiled program. The search can be changed
//! without changing the patch format.

use crate::anchors::MIXER;
use crate::bits::word;
use crate::segment::common;

/// The base data is indexed at every `STRIDE`th byte. The index key of a position is a hash of the 12 bytes that start
/// there.
const STRIDE: usize = 4;
const HASH_BITS: u32 = 20;
const CANDIDATES: usize = 4;
const COMPARED_MAX: usize = 1024;
/// The minimum score for a span to be kept. Each equal byte scores 1 and each differing byte -1. Below this score, it
/// is cheaper to let zstd compress the bytes.
const SCORE_MIN: isize = 32;
/// A span stops growing when its similarity score falls more than this far below its best score.
const LOSS_MAX: isize = 48;
/// The search abandons the current span for a new match only if the new match has at least this many more equal bytes.
const GAIN_MIN: usize = 10;

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Span {
    /// The offset at which the span starts in the new layer's segment.
    pub(crate) at: usize,
    /// The offset at which the corresponding bytes start in the window of base data.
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
    /// The hash table of the index. Each entry is `slot + 1` for the latest slot with that hash, or 0 if no slot has
    /// that hash. A slot is a position divided by `STRIDE`.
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

    /// Looks up `new[at..]` in the index of the base data, and returns the longest exact match among the candidates.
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

/// A span that is still being extended. `span.length` is the length at which it reached its best score so far.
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

    /// Starts a span at the exact match `found` and extends it backwards, at most to the offset `floor` in `new`.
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

/// Returns the ranges of `new` that nearly equal a range of `old`. They are sorted by offset and do not overlap.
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
        // Index lookups cause CPU cache misses, so skip them while about two thirds of the next 64 bytes still match.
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
