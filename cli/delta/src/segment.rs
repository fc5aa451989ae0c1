//! A segment is a section of a layer, held as its uncompressed bytes plus the blocks and matches that the compressor
//! chose. Each segment can be processed independently.

use crate::bits::BitString;

/// The size of deflate's sliding window in bytes, which is the maximum distance of a match.
pub(crate) const HISTORY: usize = 32 << 10;
pub(crate) const MATCH_MAX: usize = 258;
/// The target uncompressed size of a segment. A segment may be slightly larger, because its last match is never split.
pub(crate) const SEGMENT_BYTES: usize = 4 << 20;
pub(crate) const PIECES_MAX: usize = 1 << 15;
/// The maximum total size of the gzip and deflate headers and trailers in one segment, in bits.
pub(crate) const FRAMING_MAX_BITS: usize = 8 << 20;

/// An LZ77 match (back-reference). In a Huffman block, every byte that no match covers is a literal.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Match {
    pub(crate) at: u32,
    pub(crate) length: u16,
    pub(crate) distance: u16,
}

impl Match {
    pub(crate) fn end(self) -> usize {
        self.at as usize + usize::from(self.length)
    }
}

#[derive(Debug)]
pub(crate) enum Piece {
    /// Bits that are copied to the output unchanged: a gzip header or trailer, padding, or the header of a stored
    /// block.
    Framing(BitString),
    /// The header of a Huffman block, which is copied to the output unchanged.
    Header(BitString),
    /// The header of a block that began in an earlier segment.
    Continued(BitString),
    /// Data that is written as Huffman-coded literals and matches. The value is its uncompressed length in bytes.
    Coded(usize),
    EndOfBlock,
    /// Data that is copied to the output without compression. The value is its length in bytes.
    Stored(usize),
}

#[derive(Default)]
pub(crate) struct Segment {
    pub(crate) plain: Vec<u8>,
    /// The number of bytes at the start of `plain` that repeat the end of the previous segment, so that matches can
    /// refer to them.
    pub(crate) history: usize,
    /// The number of bits (0 to 7) in this segment's first compressed byte that belong to the previous segment.
    pub(crate) phase: usize,
    pub(crate) pieces: Vec<Piece>,
    pub(crate) matches: Vec<Match>,
}

/// Returns the length of the common prefix of `a` and `b`, up to `limit`.
#[inline]
pub(crate) fn common(a: &[u8], b: &[u8], limit: usize) -> usize {
    let limit = limit.min(a.len()).min(b.len());
    let mut length = 0;
    while let (Some(x), Some(y)) = (a[length..].first_chunk(), b[length..].first_chunk()) {
        let difference = u64::from_le_bytes(*x) ^ u64::from_le_bytes(*y);
        length += difference.trailing_zeros() as usize / 8;
        if difference != 0 || length >= limit {
            return length.min(limit);
        }
    }
    length
        + a[length..limit]
            .iter()
            .zip(&b[length..])
            .take_while(|(x, y)| x == y)
            .count()
}
