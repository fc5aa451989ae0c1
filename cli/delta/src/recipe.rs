//! Encodes and decodes a segment's recipe: the headers, block boundaries and LZ77 matches that are needed to reproduce
//! the original compressed bits from the uncompressed bytes.

use crate::align::Span;
use crate::base::Window;
use crate::bits::BitWriter;
use crate::coder::{Coder, Magnitude};
use crate::error::{DeltaError, Result, require};
use crate::predict::{LITERAL, Predictor, Token};
use crate::segment::{FRAMING_MAX_BITS, Match, PIECES_MAX, Piece, Segment};

const FRAMING: usize = 0;
const HEADER: usize = 1;
const CONTINUED: usize = 2;
const CODED: usize = 3;
const END_OF_BLOCK: usize = 4;
const STORED: usize = 5;
const END: usize = 6;

/// The probability model for a segment's sequence of [`Piece`]s. A piece's kind is predicted from the previous piece's
/// kind, and its length from its own kind.
#[derive(Default)]
struct Outline {
    kinds: [Magnitude; END + 1],
    lengths: [Magnitude; END + 1],
    previous: usize,
}

impl Outline {
    fn code<const E: bool>(
        &mut self,
        coder: &mut Coder<E>,
        kind: usize,
        length: usize,
    ) -> (usize, usize) {
        self.previous = coder.number(&mut self.kinds[self.previous], kind).min(END);
        (
            self.previous,
            coder.number(&mut self.lengths[self.previous], length),
        )
    }
}

pub(crate) fn encode(segment: &Segment, window: &Window, spans: &[Span]) -> Result<Vec<u8>> {
    let (mut coder, mut outline) = (Coder::<true>::new(Vec::new()), Outline::default());
    // Infer whether the compressor's minimum match length was 3 or 4. Tolerate a few 3-byte matches, because some
    // compressors with a minimum of 4 emit them at the end of a long run.
    let triples = segment.matches.iter().filter(|one| one.length == 3).count();
    let shortest = 3 + coder.raw(usize::from(triples <= segment.matches.len() / 256), 1);
    let mut predictor = Predictor::new(&segment.plain, window, spans, shortest);
    let (mut at, mut matches) = (segment.history, segment.matches.iter().peekable());
    for piece in &segment.pieces {
        let (kind, length) = match piece {
            Piece::Framing(bits) => (FRAMING, bits.length),
            Piece::Header(bits) => (HEADER, bits.length),
            Piece::Continued(bits) => (CONTINUED, bits.length),
            Piece::Coded(length) => (CODED, *length),
            Piece::EndOfBlock => (END_OF_BLOCK, 0),
            Piece::Stored(length) => (STORED, *length),
        };
        outline.code(&mut coder, kind, length);
        match piece {
            Piece::Framing(bits) | Piece::Header(bits) | Piece::Continued(bits) => {
                let mut reader = bits.reader();
                for _ in 0..length {
                    coder.raw(reader.take(1), 1);
                }
            }
            Piece::Coded(_) => {
                let end = at + length;
                while at < end {
                    let next = matches.next_if(|one| one.at as usize == at);
                    let token = next.map_or(LITERAL, |one| Token {
                        length: one.length.into(),
                        distance: one.distance.into(),
                    });
                    at += predictor.code(&mut coder, at, token)?.length;
                }
            }
            Piece::EndOfBlock | Piece::Stored(_) => at += length,
        }
    }
    outline.code(&mut coder, END, 0);
    Ok(coder.finish())
}

/// Decodes `recipe` into `segment.pieces` and `segment.matches`. Fails if a piece or match extends beyond
/// `segment.plain`.
pub(crate) fn decode(
    recipe: Vec<u8>,
    segment: &mut Segment,
    window: &Window,
    spans: &[Span],
) -> Result<()> {
    let (mut coder, mut outline) = (Coder::<false>::new(recipe), Outline::default());
    let mut predictor = Predictor::new(&segment.plain, window, spans, 3 + coder.raw(0, 1));
    let (mut at, mut framing_bits) = (segment.history, 0);
    while segment.pieces.len() < PIECES_MAX && !coder.is_overrun() {
        let (kind, length) = outline.code(&mut coder, 0, 0);
        let mut bits = || {
            framing_bits += length;
            require(
                framing_bits <= FRAMING_MAX_BITS,
                "a segment of the patch has more than 1 MiB of gzip and deflate headers",
            )?;
            let mut bits = BitWriter::default();
            (0..length).for_each(|_| bits.put(coder.raw(0, 1), 1));
            Ok::<_, DeltaError>(bits.finish())
        };
        let end = at + length;
        segment.pieces.push(match kind {
            FRAMING => Piece::Framing(bits()?),
            HEADER => Piece::Header(bits()?),
            CONTINUED => Piece::Continued(bits()?),
            END_OF_BLOCK => Piece::EndOfBlock,
            STORED if end <= segment.plain.len() => {
                at = end;
                Piece::Stored(length)
            }
            CODED if end <= segment.plain.len() => {
                while at < end {
                    let token = predictor.code(&mut coder, at, LITERAL)?;
                    if token != LITERAL {
                        segment.matches.push(Match {
                            at: at as u32,
                            length: token.length as u16,
                            distance: token.distance as u16,
                        });
                    }
                    at += token.length;
                }
                require(
                    at == end,
                    "the patch describes a match that extends beyond its deflate block",
                )?;
                Piece::Coded(length)
            }
            END if at == segment.plain.len() => return Ok(()),
            _ => break,
        });
    }
    Err(DeltaError::Malformed(
        "the recompression data in the patch is corrupt",
    ))
}
