//! Encodes a segment's uncompressed bytes as a diff: spans copied from the base layer, single-byte corrections within
//! those spans, and new bytes between the spans.

use prost::Message;
use zstd::zstd_safe::{self, CCtx, CParameter, DCtx};

use crate::align::Span;
use crate::error::{DeltaError, Result, require};
use crate::segment::{MATCH_MAX, SEGMENT_BYTES, common};

const PLAIN_MAX: usize = SEGMENT_BYTES + MATCH_MAX;
/// The maximum size of a segment's edits before compression. This size is enough, because fewer than half of the copied
/// bytes need a correction, and a correction takes two bytes.
const EDITS_MAX_BYTES: usize = 6 << 20;
/// The minimum number of new bytes for which zstd gets the base data as a dictionary. For fewer bytes, the saving is
/// not worth the time that indexing the dictionary takes.
const PREFIX_MIN_BYTES: usize = 16 << 10;
const DAMAGED: DeltaError = DeltaError::Malformed("the patch has a corrupt list of edits");

#[derive(Message)]
struct Edits {
    /// `gaps`, `lengths` and `shifts` have one element for each span copied from the base: the number of new bytes
    /// before the span, the span's length, and the change in its offset to the base data since the previous span.
    #[prost(uint32, repeated, tag = "1")]
    gaps: Vec<u32>,
    #[prost(uint32, repeated, tag = "2")]
    lengths: Vec<u32>,
    #[prost(sint32, repeated, tag = "3")]
    shifts: Vec<i32>,
    /// `steps` and `addends` have one element for each corrected byte: the distance from the previous corrected byte,
    /// and the value to add to the byte.
    #[prost(uint32, repeated, tag = "4")]
    steps: Vec<u32>,
    #[prost(bytes = "vec", tag = "5")]
    addends: Vec<u8>,
}

/// Encodes `new` as a diff against `old`. Returns the list of edits, and the bytes that no span covers, each compressed
/// with zstd.
pub(crate) fn encode(new: &[u8], old: &[u8], spans: &[Span]) -> Result<(Vec<u8>, Vec<u8>)> {
    let (mut edits, mut fresh) = (Edits::default(), Vec::new());
    let (mut at, mut offset, mut corrected) = (0, 0, 0);
    for span in spans {
        fresh.extend_from_slice(&new[at..span.at]);
        let shift = span.from as i32 - span.at as i32 - offset;
        edits.gaps.push((span.at - at) as u32);
        edits.lengths.push(span.length as u32);
        edits.shifts.push(shift);
        (at, offset) = (span.at, offset + shift);
        while at < span.end() {
            let source = &old[span.from + at - span.at..];
            let run = common(&new[at..], source, span.end() - at);
            if run == 0 {
                edits.steps.push((at - corrected) as u32);
                edits.addends.push(new[at].wrapping_sub(source[0]));
                corrected = at;
            }
            at += run.max(1);
        }
    }
    fresh.extend_from_slice(&new[at..]);
    let prefix = if fresh.len() < PREFIX_MIN_BYTES {
        &[]
    } else {
        old
    };
    Ok((
        compress(&edits.encode_to_vec(), &[])?,
        compress(&fresh, prefix)?,
    ))
}

pub(crate) fn decode(edits: &[u8], fresh: &[u8], old: &[u8]) -> Result<(Vec<u8>, Vec<Span>)> {
    let edits =
        Edits::decode(&decompress(edits, &[], EDITS_MAX_BYTES)?[..]).map_err(|_| DAMAGED)?;
    let fresh = decompress(fresh, old, PLAIN_MAX)?;
    let total = edits.lengths.iter().fold(fresh.len(), |total, length| {
        total.saturating_add(*length as usize)
    });
    require(
        total <= PLAIN_MAX && edits.lengths.len() <= PLAIN_MAX / 16,
        "a segment of the patch exceeds the size limit",
    )?;
    let (mut new, mut spans, mut fresh, mut offset) =
        (Vec::with_capacity(total), Vec::new(), &fresh[..], 0_isize);
    for ((gap, length), shift) in edits.gaps.into_iter().zip(edits.lengths).zip(edits.shifts) {
        new.extend_from_slice(fresh.split_off(..gap as usize).ok_or(DAMAGED)?);
        offset = offset.saturating_add(shift as isize);
        let span = Span {
            at: new.len(),
            from: new.len().checked_add_signed(offset).ok_or(DAMAGED)?,
            length: length as usize,
        };
        new.extend_from_slice(old.get(span.from..span.from + span.length).ok_or(DAMAGED)?);
        spans.push(span);
    }
    new.extend_from_slice(fresh);
    let mut at = 0_usize;
    for (step, addend) in edits.steps.into_iter().zip(edits.addends) {
        at = at.saturating_add(step as usize);
        let byte = new.get_mut(at).ok_or(DAMAGED)?;
        *byte = byte.wrapping_add(addend);
    }
    Ok((new, spans))
}

fn zstd_error(code: zstd_safe::ErrorCode) -> DeltaError {
    DeltaError::Malformed(zstd_safe::get_error_name(code))
}

fn compress(bytes: &[u8], prefix: &[u8]) -> Result<Vec<u8>> {
    let (mut context, mut out) = (
        CCtx::create(),
        Vec::with_capacity(zstd_safe::compress_bound(bytes.len())),
    );
    for parameter in [
        CParameter::CompressionLevel(7),
        CParameter::WindowLog(24),
        CParameter::HashLog(21),
    ] {
        context.set_parameter(parameter).map_err(zstd_error)?;
    }
    context.ref_prefix(prefix).map_err(zstd_error)?;
    context.compress2(&mut out, bytes).map_err(zstd_error)?;
    Ok(out)
}

/// Decompresses at most `limit` bytes. Uses zstd's one-shot API, which allocates no separate window buffer.
fn decompress(bytes: &[u8], prefix: &[u8], limit: usize) -> Result<Vec<u8>> {
    let (mut context, mut out) = (DCtx::create(), Vec::with_capacity(limit));
    context.ref_prefix(prefix).map_err(zstd_error)?;
    context.decompress(&mut out, bytes).map_err(zstd_error)?;
    Ok(out)
}
