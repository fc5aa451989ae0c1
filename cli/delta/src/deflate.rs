//! Recompresses a segment of a layer, reproducing the original deflate stream bit for bit.

use crate::bits::{BitString, BitWriter};
use crate::error::{DeltaError, Result};
use crate::huffman::{Codes, END_OF_BLOCK};
use crate::segment::{Piece, Segment};

/// Returns the segment's original compressed bits. They are preceded by `segment.phase` zero bits, which stand in for
/// the previous segment's share of the first byte.
pub(crate) fn deflate(segment: &Segment) -> Result<BitString> {
    const NO_BLOCK: DeltaError =
        DeltaError::Malformed("the patch has compressed data outside a deflate block");
    let (mut out, mut codes, mut at) = (BitWriter::default(), None, segment.history);
    let mut matches = segment.matches.iter().peekable();
    out.put(0, segment.phase);
    for (number, piece) in segment.pieces.iter().enumerate() {
        match piece {
            Piece::Framing(bits) => bits.reader().copy(bits.length, &mut out),
            Piece::Header(bits) => {
                codes = Some(Codes::read(&mut bits.reader())?);
                bits.reader().copy(bits.length, &mut out);
            }
            Piece::Continued(_) if number > 0 => {
                return Err(DeltaError::Malformed(
                    "the patch resumes a deflate block in the middle of a segment instead of at \
                     its start",
                ));
            }
            Piece::Continued(bits) => codes = Some(Codes::read(&mut bits.reader())?),
            Piece::EndOfBlock => codes
                .take()
                .ok_or(NO_BLOCK)?
                .literals
                .write(END_OF_BLOCK, &mut out)?,
            Piece::Stored(length) => {
                out.put_bytes(&segment.plain[at..at + length]);
                at += length;
            }
            Piece::Coded(length) => {
                let (codes, end) = (codes.as_ref().ok_or(NO_BLOCK)?, at + length);
                while at < end {
                    let next = matches.next_if(|next| next.end() <= end);
                    for literal in &segment.plain[at..next.map_or(end, |next| next.at as usize)] {
                        codes.literals.write(usize::from(*literal), &mut out)?;
                    }
                    if let Some(next) = next {
                        codes.write_match(next.length.into(), next.distance.into(), &mut out)?;
                    }
                    at = next.map_or(end, |next| next.end());
                }
            }
        }
    }
    Ok(out.finish())
}
