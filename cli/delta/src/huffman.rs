//! Deflate's Huffman codes (RFC 1951, section 3.2). Incomplete codes are accepted, because Go's compressor writes
//! blocks with only one distance code, or none.

use crate::bits::{BitReader, BitWriter};
use crate::error::{DeltaError, Result, require};
use crate::segment::MATCH_MAX;

pub(crate) const END_OF_BLOCK: usize = 256;
const LONGEST_MATCH: usize = 285;
const TABLE_BITS: usize = 11;
const LENGTH_ORDER: [usize; 19] = [
    16, 17, 18, 0, 8, 7, 9, 6, 10, 5, 11, 4, 12, 3, 13, 2, 14, 1, 15,
];

pub(crate) struct Code {
    /// The codeword of each symbol and its length in bits. Unused symbols have length 0.
    words: Vec<(u16, u8)>,
    /// The decoding table, indexed by the next `TABLE_BITS` input bits. Each entry is `symbol << 4 | length`, or 0 if
    /// no codeword of at most `TABLE_BITS` bits matches.
    table: Box<[u16; 1 << TABLE_BITS]>,
    /// The number of codewords of each length. Codewords that are too long for the table are decoded with these counts
    /// and with `sorted`, which lists the symbols in canonical order.
    counts: [usize; 16],
    sorted: Vec<u16>,
}

impl Code {
    pub(crate) fn new(lengths: &[u8]) -> Result<Code> {
        let mut sorted = Vec::from_iter(
            (0..lengths.len() as u16).filter(|symbol| lengths[usize::from(*symbol)] > 0),
        );
        sorted.sort_by_key(|symbol| lengths[usize::from(*symbol)]);
        let mut code = Code {
            words: vec![(0, 0); lengths.len()],
            table: Box::new([0; _]),
            counts: [0; _],
            sorted,
        };
        // `next` is the next codeword to assign, left-aligned in 16 bits.
        let mut next = 0_u32;
        for &symbol in &code.sorted {
            require(
                next < 1 << 16,
                "a deflate block has an oversubscribed Huffman code",
            )?;
            let (bits, length) = ((next as u16).reverse_bits(), lengths[usize::from(symbol)]);
            code.words[usize::from(symbol)] = (bits, length);
            code.counts[usize::from(length)] += 1;
            if usize::from(length) <= TABLE_BITS {
                for entry in code.table[usize::from(bits)..]
                    .iter_mut()
                    .step_by(1 << length)
                {
                    *entry = symbol << 4 | u16::from(length);
                }
            }
            next += 1 << (16 - length);
        }
        Ok(code)
    }

    #[inline(always)]
    pub(crate) fn read(&self, bits: &mut BitReader<'_>) -> Result<usize> {
        let ahead = bits.peek() as usize;
        let entry = match self.table[ahead % (1 << TABLE_BITS)] {
            0 => self.find_long(ahead)?,
            entry => usize::from(entry),
        };
        bits.at += entry & 15;
        Ok(entry >> 4)
    }

    #[cold]
    fn find_long(&self, ahead: usize) -> Result<usize> {
        let (mut rank, mut shorter) = (0, 0);
        for (length, count) in self.counts.into_iter().enumerate().skip(1) {
            rank = rank << 1 | (ahead >> (length - 1) & 1);
            if rank < count {
                return Ok(usize::from(self.sorted[shorter + rank]) << 4 | length);
            }
            (rank, shorter) = (rank - count, shorter + count);
        }
        Err(DeltaError::Malformed(
            "a deflate block contains an invalid Huffman codeword",
        ))
    }

    #[inline(always)]
    pub(crate) fn write(&self, symbol: usize, out: &mut BitWriter) -> Result<()> {
        let (bits, length) = self.words.get(symbol).copied().unwrap_or_default();
        out.put(bits.into(), length.into());
        require(
            length > 0,
            "the patch uses a symbol that has no Huffman codeword in its deflate block",
        )
    }
}

/// The two Huffman codes of a deflate block: one for literals and lengths, and one for distances.
pub(crate) struct Codes {
    pub(crate) literals: Code,
    distances: Code,
}

impl Codes {
    /// Parses a deflate block header and returns its Huffman codes. `bits` must be at the first bit of the header.
    pub(crate) fn read(bits: &mut BitReader<'_>) -> Result<Codes> {
        let (lengths, literals) = match bits.take(3) >> 1 {
            1 => (
                [&[8; 144][..], &[9; 112], &[7; 24], &[8; 8], &[5; 32]].concat(),
                288,
            ),
            2 => dynamic_lengths(bits)?,
            _ => return Err(DeltaError::Malformed("a deflate block has an unknown type")),
        };
        Ok(Codes {
            literals: Code::new(&lengths[..literals])?,
            distances: Code::new(&lengths[literals..])?,
        })
    }

    /// Reads the rest of the LZ77 match that begins with the length symbol `symbol`, and returns its length and
    /// distance.
    #[inline(always)]
    pub(crate) fn read_match(
        &self,
        symbol: usize,
        bits: &mut BitReader<'_>,
    ) -> Result<(usize, usize)> {
        let length = if symbol == LONGEST_MATCH {
            MATCH_MAX
        } else {
            3 + join(symbol - 257, 2, bits)
        };
        // Symbol 284 can also encode the length 258. Reject that encoding, because recompression would write symbol 285
        // and so change the layer's digest.
        require(
            length < MATCH_MAX || symbol == LONGEST_MATCH,
            "a deflate block encodes a match length in a non-standard way",
        )?;
        let symbol = self.distances.read(bits)?;
        require(
            symbol < 30,
            "a deflate block contains an invalid distance symbol",
        )?;
        Ok((length, 1 + join(symbol, 1, bits)))
    }

    #[inline]
    pub(crate) fn write_match(
        &self,
        length: usize,
        distance: usize,
        out: &mut BitWriter,
    ) -> Result<()> {
        let (symbol, extra, count) = if length == MATCH_MAX {
            (LONGEST_MATCH - 257, 0, 0)
        } else {
            split(length - 3, 2)
        };
        self.literals.write(257 + symbol, out)?;
        out.put(extra, count);
        let (symbol, extra, count) = split(distance - 1, 1);
        self.distances.write(symbol, out)?;
        out.put(extra, count);
        Ok(())
    }
}

/// Splits a length or distance into its deflate symbol, its extra bits, and the number of extra bits. The symbol
/// consists of an exponent and `precision` mantissa bits.
#[inline(always)]
fn split(value: usize, precision: usize) -> (usize, usize, usize) {
    let count = ((value >> precision) | 1).ilog2() as usize;
    (
        (count << precision) + (value >> count),
        value & ((1 << count) - 1),
        count,
    )
}

#[inline(always)]
fn join(symbol: usize, precision: usize, bits: &mut BitReader<'_>) -> usize {
    let count = (symbol >> precision).saturating_sub(1);
    (symbol - (count << precision)) << count | bits.take(count)
}

/// Reads the code lengths from the header of a dynamic Huffman block. Returns all lengths, and how many of them belong
/// to the literal code. The rest belong to the distance code.
fn dynamic_lengths(bits: &mut BitReader<'_>) -> Result<(Vec<u8>, usize)> {
    let (literals, distances, mut outer) = (bits.take(5) + 257, bits.take(5) + 1, [0; 19]);
    for &symbol in &LENGTH_ORDER[..bits.take(4) + 4] {
        outer[symbol] = bits.take(3) as u8;
    }
    let (code, mut lengths) = (Code::new(&outer)?, Vec::new());
    while lengths.len() < literals + distances {
        let (length, count) = match code.read(bits)? {
            16 => (
                *lengths.last().ok_or(DeltaError::Malformed(
                    "a deflate block header repeats a code length before it has defined any",
                ))?,
                3 + bits.take(2),
            ),
            17 => (0, 3 + bits.take(3)),
            18 => (0, 11 + bits.take(7)),
            length => (length as u8, 1),
        };
        lengths.resize(lengths.len() + count, length);
    }
    require(
        lengths.len() == literals + distances,
        "a deflate block header has too many code lengths",
    )?;
    Ok((lengths, literals))
}
