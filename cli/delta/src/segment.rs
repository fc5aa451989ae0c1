//! A part of a layer as its plain bytes and the choices of its compressor. Segments are independent of each other.

use crate::bits::BitString;

/// Deflate's longest distance.
pub(crate) const HISTORY: usize = 32 << 10;
pub(crate) const MATCH_MAX: usize = 258;
/// A segment ends with the token that reaches this length.
pub(crate) const SEGMENT_BYTES: usize = 4 << 20;
pub(crate) const PIECES_MAX: usize = 1 << 15;
/// Of all headers and trailers in a segment.
pub(crate) const FRAMING_MAX_BITS: usize = 8 << 20;

/// An LZ77 match. Coded bytes outside all matches are literals.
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
    /// Written as it is: gzip's framing, padding, the header of a stored block.
    Framing(BitString),
    /// The header of a Huffman block, written as it is.
    Header(BitString),
    /// The header of a block that began in an earlier segment.
    Continued(BitString),
    /// So many plain bytes, as tokens.
    Coded(usize),
    EndOfBlock,
    /// So many plain bytes, as they are.
    Stored(usize),
}

#[derive(Default)]
pub(crate) struct Segment {
    pub(crate) plain: Vec<u8>,
    /// The length of the start of `plain` that repeats the previous segment.
    pub(crate) history: usize,
    /// The bits of its first byte that belong to the previous segment.
    pub(crate) phase: usize,
    pub(crate) pieces: Vec<Piece>,
    pub(crate) matches: Vec<Match>,
}

/// The length of the common prefix, up to `limit`.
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
