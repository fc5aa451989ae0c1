//! Decompresses a layer into segments. A gzip library cannot be used, because it would return only the uncompressed
//! bytes, without the blocks and matches that the compressor chose.

use std::io::Read;

use crate::bits::{BitReader, BitString, BitWriter};
use crate::error::{DeltaError, Result, require};
use crate::huffman::{Codes, END_OF_BLOCK};
use crate::segment::{
    FRAMING_MAX_BITS, HISTORY, MATCH_MAX, Match, PIECES_MAX, Piece, SEGMENT_BYTES, Segment,
};

const PLAIN_MAX_BYTES: u64 = 32 << 30;
/// The number of input bytes that are buffered before each decoding step, so that a header can be parsed without
/// reading more.
const LOOKAHEAD: usize = 128 << 10;
const GZIP_MAGIC: &[u8] = &[0x1f, 0x8b, 8];

enum State {
    Member,
    Block,
    Coded(Box<Codes>, BitString),
    Stored(usize),
    Tar,
}

pub(crate) struct Inflater<'a> {
    input: Box<dyn Read + 'a>,
    buffer: Vec<u8>,
    /// The read position in `buffer`, in bits.
    at: usize,
    is_drained: bool,
    state: State,
    is_last_block: bool,
    history: Vec<u8>,
    plain_bytes: u64,
    /// The number of header, trailer and padding bits in the current segment so far.
    framing_bits: usize,
}

impl<'a> Inflater<'a> {
    pub(crate) fn new(input: impl Read + 'a) -> Result<Inflater<'a>> {
        let mut inflater = Inflater {
            input: Box::new(input),
            buffer: Vec::new(),
            at: 0,
            is_drained: false,
            state: State::Member,
            is_last_block: false,
            history: Vec::new(),
            plain_bytes: 0,
            framing_bits: 0,
        };
        inflater.fill()?;
        if !inflater.buffer.starts_with(GZIP_MAGIC) {
            require(
                inflater.buffer.get(257..262) == Some(b"ustar"),
                "the layer is neither gzip nor tar",
            )?;
            inflater.state = State::Tar;
        }
        Ok(inflater)
    }

    pub(crate) fn next_segment(&mut self) -> Result<Option<Segment>> {
        let mut segment = Segment {
            history: self.history.len(),
            phase: self.at % 8,
            ..Segment::default()
        };
        segment.plain.reserve_exact(SEGMENT_BYTES + MATCH_MAX);
        segment.plain.append(&mut self.history);
        if let State::Coded(_, header) = &self.state {
            segment.pieces.push(Piece::Continued(header.clone()));
        }
        self.framing_bits = 0;
        while segment.plain.len() < SEGMENT_BYTES
            && segment.pieces.len() < PIECES_MAX / 2
            && self.framing_bits < FRAMING_MAX_BITS / 4
        {
            self.fill()?;
            if self.rest().is_empty() {
                require(
                    matches!(self.state, State::Member | State::Tar),
                    "the layer is truncated",
                )?;
                break;
            }
            self.step(&mut segment)?;
            require(self.at <= self.buffer.len() * 8, "the layer is truncated")?;
        }
        self.plain_bytes += (segment.plain.len() - segment.history) as u64;
        require(
            self.plain_bytes <= PLAIN_MAX_BYTES,
            "the layer has more than 32 GiB of uncompressed data",
        )?;
        self.history
            .extend(&segment.plain[segment.plain.len().saturating_sub(HISTORY)..]);
        Ok((!segment.pieces.is_empty()).then_some(segment))
    }

    fn rest(&self) -> &[u8] {
        &self.buffer[self.at / 8..]
    }

    fn bits(&self) -> BitReader<'_> {
        BitReader {
            bytes: &self.buffer,
            at: self.at,
        }
    }

    fn fill(&mut self) -> Result<()> {
        if !self.is_drained && self.rest().len() < LOOKAHEAD {
            self.buffer.drain(..self.at / 8);
            self.at %= 8;
            let wanted = 4 * LOOKAHEAD;
            self.is_drained = self
                .input
                .by_ref()
                .take(wanted as u64)
                .read_to_end(&mut self.buffer)?
                < wanted;
        }
        Ok(())
    }

    fn take_until(&mut self, end: usize) -> BitString {
        let mut taken = BitWriter::default();
        self.bits().copy(end - self.at, &mut taken);
        self.framing_bits += end - self.at;
        self.at = end;
        taken.finish()
    }

    fn step(&mut self, segment: &mut Segment) -> Result<()> {
        match &self.state {
            State::Member => {
                let length = member_header(self.rest()).ok_or(DeltaError::Malformed(
                    "a gzip header in the layer is missing or invalid",
                ))?;
                segment
                    .pieces
                    .push(Piece::Framing(self.take_until(self.at + length * 8)));
                (self.state, self.is_last_block) = (State::Block, false);
            }
            State::Block if self.is_last_block => {
                segment.pieces.push(Piece::Framing(
                    self.take_until(self.at.next_multiple_of(8) + 64),
                ));
                self.state = State::Member;
            }
            State::Block => segment.pieces.push(self.block_header()?),
            State::Coded(codes, _) => {
                // A literal or match takes at most 48 bits. While more input remains, stop 48 bits before the end of
                // the buffer, so that no literal or match is cut off.
                let end = self.buffer.len() * 8 - if self.is_drained { 0 } else { 48 };
                let (mut bits, start) = (self.bits(), segment.plain.len());
                let has_ended = tokens(codes, &mut bits, end, segment)?;
                self.at = bits.at;
                segment
                    .pieces
                    .push(Piece::Coded(segment.plain.len() - start));
                if has_ended {
                    segment.pieces.push(Piece::EndOfBlock);
                    self.state = State::Block;
                }
            }
            State::Stored(0) => self.state = State::Block,
            &State::Stored(left) => self.state = State::Stored(left - self.store(left, segment)),
            State::Tar => {
                self.store(usize::MAX, segment);
            }
        }
        Ok(())
    }

    fn block_header(&mut self) -> Result<Piece> {
        self.is_last_block = self.bits().peek() & 1 == 1;
        let mut bits = self.bits();
        if bits.peek() & 6 == 0 {
            bits.at = (bits.at + 3).next_multiple_of(8);
            let (length, inverse, end) = (bits.take(16), bits.take(16), bits.at);
            require(
                length ^ inverse == 0xffff,
                "an uncompressed deflate block has a corrupt length field",
            )?;
            self.state = State::Stored(length);
            return Ok(Piece::Framing(self.take_until(end)));
        }
        let codes = Codes::read(&mut bits)?;
        let header = self.take_until(bits.at);
        self.state = State::Coded(Box::new(codes), header.clone());
        Ok(Piece::Header(header))
    }

    fn store(&mut self, limit: usize, segment: &mut Segment) -> usize {
        let length = limit
            .min(self.rest().len())
            .min(SEGMENT_BYTES - segment.plain.len());
        segment.plain.extend_from_slice(&self.rest()[..length]);
        segment.pieces.push(Piece::Stored(length));
        self.at += length * 8;
        length
    }
}

/// Returns the length of the gzip member header at the start of `bytes` (RFC 1952, section 2.3), or `None` if the
/// header is invalid.
fn member_header(bytes: &[u8]) -> Option<usize> {
    let bytes = &bytes[..bytes.len().min(LOOKAHEAD)];
    let (flags, mut length) = (*bytes.strip_prefix(GZIP_MAGIC)?.first()?, 10);
    if flags & 4 != 0 {
        length += 2 + usize::from(u16::from_le_bytes(*bytes.get(length..)?.first_chunk()?));
    }
    // Skip the optional file name and comment, each of which ends in a zero byte.
    for _ in 0..(flags & 24).count_ones() {
        length += 1 + bytes.get(length..)?.iter().position(|byte| *byte == 0)?;
    }
    Some(length + usize::from(flags & 2))
}

/// Decodes the literals and matches of a deflate block into `segment`. Returns true at the end of the block. Returns
/// false if the bit position `end` is reached or the segment fills up first.
fn tokens(
    codes: &Codes,
    bits: &mut BitReader<'_>,
    end: usize,
    segment: &mut Segment,
) -> Result<bool> {
    let Segment { plain, matches, .. } = segment;
    while bits.at < end && plain.len() < SEGMENT_BYTES {
        match codes.literals.read(bits)? {
            literal @ ..END_OF_BLOCK => plain.push(literal as u8),
            END_OF_BLOCK => return Ok(true),
            symbol => {
                let ((length, distance), at) = (codes.read_match(symbol, bits)?, plain.len());
                require(
                    distance <= at,
                    "a deflate back-reference points before the start of the data",
                )?;
                matches.push(Match {
                    at: at as u32,
                    length: length as u16,
                    distance: distance as u16,
                });
                let from = at - distance;
                // Fast path for short matches: a fixed 32-byte copy is inlined, which avoids a call to `memcpy`.
                if let Some(&short) = plain[from..].first_chunk::<32>().filter(|_| length <= 32) {
                    plain.extend_from_slice(&short);
                    plain.truncate(at + length);
                }
                while plain.len() < at + length {
                    let step = (at + length - plain.len()).min(plain.len() - from);
                    plain.extend_from_within(from..from + step);
                }
            }
        }
    }
    Ok(false)
}
