//! Creates and applies patches. A patch is a sequence of frames, one for each segment (about 4 MiB of uncompressed
//! data) of the layer. Frames are processed in parallel.

use std::collections::VecDeque;
use std::io::{Read, Write};

use prost::Message;

use crate::base::{Base, WINDOW_PAGES};
use crate::bits::BitString;
use crate::error::{DeltaError, Result, require};
use crate::inflate::Inflater;
use crate::segment::{HISTORY, Segment};
use crate::{align, deflate, edits, recipe};

const MAGIC: &[u8] = b"ARGOSYP1";
const FRAME_MAX_BYTES: usize = 12 << 20;
/// The minimum size of a frame's output, in bytes. Only the last frame may produce less. A valid patch meets this
/// limit, because a full segment never compresses to fewer bytes. The limit keeps the work for a malicious patch
/// proportional to the layer's size.
const OUTPUT_MIN_BYTES: usize = 2048;
/// The maximum number of worker threads, each of which uses about 40 MiB. More workers would only wait for the single
/// thread that decompresses the layer.
const THREADS_MAX: usize = 8;

#[derive(Message)]
struct Frame {
    #[prost(uint32, tag = "1")]
    history: u32,
    #[prost(uint32, tag = "2")]
    phase: u32,
    /// The pages of the base layer that this frame refers to, as pairs of a first page number and a page count.
    #[prost(uint32, repeated, tag = "3")]
    pages: Vec<u32>,
    #[prost(bytes = "vec", tag = "4")]
    edits: Vec<u8>,
    #[prost(bytes = "vec", tag = "5")]
    fresh: Vec<u8>,
    #[prost(bytes = "vec", tag = "6")]
    recipe: Vec<u8>,
}

impl Frame {
    fn of(base: &Base, segment: &Segment) -> Result<Frame> {
        let pages = base.pages_for(&segment.plain);
        let window = base.window(&pages)?;
        let spans = align::align(&segment.plain, &window.plain);
        let (edits, fresh) = edits::encode(&segment.plain, &window.plain, &spans)?;
        Ok(Frame {
            history: segment.history as u32,
            phase: segment.phase as u32,
            pages: pages
                .chunk_by(|a, b| a + 1 == *b)
                .flat_map(|run| [run[0], run.len() as u32])
                .collect(),
            edits,
            fresh,
            recipe: recipe::encode(segment, &window, &spans)?,
        })
    }

    fn read(patch: &mut impl Read) -> Result<Option<Frame>> {
        let length = read_up_to(patch, 4)?;
        if length.is_empty() {
            return Ok(None);
        }
        let length = length.try_into().map_or(u32::MAX, u32::from_le_bytes) as usize;
        let body = read_up_to(patch, length.min(FRAME_MAX_BYTES))?;
        let is_valid = |frame: &Frame| {
            body.len() == length
                && frame.phase < 8
                && frame.history as usize <= HISTORY
                && frame.pages.len() <= 2 * WINDOW_PAGES
        };
        Frame::decode(&body[..])
            .ok()
            .filter(is_valid)
            .map(Some)
            .ok_or(DeltaError::Malformed("a frame of the patch is corrupt"))
    }

    fn rebuild(self, base: &Base) -> Result<BitString> {
        let pages = self
            .pages
            .as_chunks()
            .0
            .iter()
            .flat_map(|&[first, count]| first..first.saturating_add(count));
        let window = base.window(&Vec::from_iter(pages.take(WINDOW_PAGES + 1)))?;
        let (plain, spans) = edits::decode(&self.edits, &self.fresh, &window.plain)?;
        let mut segment = Segment {
            plain,
            history: self.history as usize,
            phase: self.phase as usize,
            ..Segment::default()
        };
        recipe::decode(self.recipe, &mut segment, &window, &spans)?;
        drop(window);
        deflate::deflate(&segment)
    }
}

fn read_up_to(input: &mut impl Read, limit: usize) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    input.take(limit as u64).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Writes a patch that turns `base` into `layer`. Uses `threads` worker threads, but at most 8.
pub fn make(base: &Base, layer: impl Read, mut patch: impl Write, threads: usize) -> Result<()> {
    let mut inflater = Inflater::new(layer)?;
    patch.write_all(MAGIC)?;
    let write = |frame: Frame| {
        let body = frame.encode_to_vec();
        require(
            body.len() <= FRAME_MAX_BYTES,
            "a frame of the patch would exceed the limit of 12 MiB",
        )?;
        patch.write_all(&(body.len() as u32).to_le_bytes())?;
        Ok(patch.write_all(&body)?)
    };
    in_order(
        threads,
        || inflater.next_segment(),
        |segment| Frame::of(base, &segment),
        write,
    )
}

/// Applies `patch` to `base` and writes the rebuilt layer. Fails unless the result has exactly `size_bytes` bytes. The
/// caller must verify the digest, because a wrong base or a corrupt patch may produce wrong bytes without an error.
pub fn apply(
    base: &Base,
    mut patch: impl Read,
    size_bytes: u64,
    mut layer: impl Write,
    threads: usize,
) -> Result<()> {
    require(
        read_up_to(&mut patch, MAGIC.len())? == MAGIC,
        "the file is not a layer patch",
    )?;
    let (mut left, mut shared_byte, mut was_short) = (size_bytes, 0, false);
    let write = |BitString { mut bytes, length }| {
        require(
            !was_short && length > 0,
            "a frame of the patch produces too little output",
        )?;
        bytes[0] |= shared_byte;
        let (whole, rest) = bytes.split_at(length / 8);
        (shared_byte, was_short) = (
            rest.first().copied().unwrap_or(0),
            whole.len() < OUTPUT_MIN_BYTES,
        );
        left = left
            .checked_sub(whole.len() as u64)
            .ok_or(DeltaError::Malformed(
                "the rebuilt layer is longer than its expected size",
            ))?;
        Ok(layer.write_all(whole)?)
    };
    in_order(
        threads,
        || Frame::read(&mut patch),
        |frame| frame.rebuild(base),
        write,
    )?;
    require(
        left == 0,
        "the rebuilt layer is shorter than its expected size",
    )
}

/// Runs `map` on the inputs in parallel, and passes the results to `write` in input order. At most one input is read
/// ahead while all threads are busy.
fn in_order<I: Send, O: Send>(
    threads: usize,
    mut read: impl FnMut() -> Result<Option<I>>,
    map: impl Fn(I) -> Result<O> + Sync,
    mut write: impl FnMut(O) -> Result<()>,
) -> Result<()> {
    std::thread::scope(|scope| {
        let mut running = VecDeque::new();
        let mut finish = |thread: std::thread::ScopedJoinHandle<'_, Result<O>>| {
            write(
                thread
                    .join()
                    .unwrap_or_else(|panic| std::panic::resume_unwind(panic))?,
            )
        };
        while let Some(input) = read()? {
            if running.len() == threads.clamp(1, THREADS_MAX) {
                running.pop_front().map_or(Ok(()), &mut finish)?;
            }
            running.push_back(std::thread::Builder::new().spawn_scoped(scope, || map(input))?);
        }
        running.into_iter().try_for_each(finish)
    })
}
