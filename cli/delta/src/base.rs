//! Decompresses a base layer into fixed-size pages in a scratch file, so that a large layer does not have to be held in
//! memory.

use std::io::{Read, Seek, SeekFrom, Write};

use parking_lot::Mutex;

use crate::anchors::Anchors;
use crate::error::{DeltaError, Result, require};
use crate::inflate::Inflater;
use crate::segment::Match;

const PAGE_BYTES: usize = 32 << 10;
pub(crate) const WINDOW_PAGES: usize = 256;
/// The maximum number of content samples indexed for a base layer. This many samples take 32 MiB.
const ANCHORS_MAX: usize = 1 << 22;

trait Scratch: Read + Write + Seek + Send {}
impl<T: Read + Write + Seek + Send> Scratch for T {}

/// The location of a page in the scratch file. A page is stored as its uncompressed bytes, followed by the LZ77 matches
/// that start in the page.
struct Page {
    offset: u64,
    plain_bytes: u32,
    match_bytes: u32,
}

/// The concatenated pages of the base layer against which one segment of the new layer is encoded.
#[derive(Default)]
pub(crate) struct Window {
    pub(crate) plain: Vec<u8>,
    pub(crate) matches: Vec<Match>,
}

/// The older layer against which a patch is made. Both the sender and the receiver of the patch must have it.
pub struct Base {
    scratch: Mutex<Box<dyn Scratch>>,
    pages: Vec<Page>,
    anchors: Anchors,
}

impl Base {
    /// Decompresses a gzip or tar layer into `scratch`, which must be empty. `scratch` typically grows to 1.6 times the
    /// layer's uncompressed size, and at most to 3 times.
    pub fn unpack(
        layer: impl Read,
        scratch: impl Read + Write + Seek + Send + 'static,
    ) -> Result<Base> {
        let mut base = Base {
            scratch: Mutex::new(Box::new(scratch)),
            pages: Vec::new(),
            anchors: Anchors::new(ANCHORS_MAX),
        };
        let (mut inflater, mut plain, mut records) =
            (Inflater::new(layer)?, Vec::new(), Vec::new());
        while let Some(segment) = inflater.next_segment()? {
            let (mut at, mut matches) = (segment.history, segment.matches.iter().peekable());
            while at < segment.plain.len() {
                let end = segment.plain.len().min(at + PAGE_BYTES - plain.len());
                while let Some(one) = matches.next_if(|one| (one.at as usize) < end) {
                    let start = (one.at as usize - at + plain.len()) as u16;
                    records.extend_from_slice(
                        [start, one.length, one.distance]
                            .map(u16::to_le_bytes)
                            .as_flattened(),
                    );
                }
                plain.extend_from_slice(&segment.plain[at..end]);
                at = end;
                if plain.len() == PAGE_BYTES {
                    base.add_page(&mut plain, &mut records)?;
                }
            }
        }
        base.add_page(&mut plain, &mut records)?;
        base.anchors.sort();
        Ok(base)
    }

    /// Appends a page's bytes and match records to the scratch file, then clears both buffers.
    fn add_page(&mut self, plain: &mut Vec<u8>, records: &mut Vec<u8>) -> Result<()> {
        self.anchors.add(plain, self.pages.len() as u32);
        let offset = self.pages.last().map_or(0, |last| {
            last.offset + u64::from(last.plain_bytes + last.match_bytes)
        });
        self.pages.push(Page {
            offset,
            plain_bytes: plain.len() as u32,
            match_bytes: records.len() as u32,
        });
        plain.append(records);
        let scratch = self.scratch.get_mut();
        scratch.write_all(plain).map_err(DeltaError::Scratch)?;
        plain.clear();
        Ok(())
    }

    pub(crate) fn pages_for(&self, plain: &[u8]) -> Vec<u32> {
        self.anchors
            .pages_for(plain, self.pages.len() as u32, WINDOW_PAGES)
    }

    pub(crate) fn window(&self, numbers: &[u32]) -> Result<Window> {
        require(
            numbers.len() <= WINDOW_PAGES,
            "a patch frame refers to too many pages of the base layer",
        )?;
        let pages: Option<Vec<_>> = numbers
            .iter()
            .map(|number| self.pages.get(*number as usize))
            .collect();
        let pages = pages.ok_or(DeltaError::Malformed(
            "the patch refers to a page beyond the end of the base layer",
        ))?;
        let (mut window, mut stored) = (Window::default(), Vec::new());
        window.plain.reserve_exact(pages.len() * PAGE_BYTES);
        window
            .matches
            .reserve_exact(pages.iter().map(|page| page.match_bytes as usize / 6).sum());
        for page in pages {
            stored.resize((page.plain_bytes + page.match_bytes) as usize, 0);
            let mut scratch = self.scratch.lock();
            scratch
                .seek(SeekFrom::Start(page.offset))
                .and_then(|_| scratch.read_exact(&mut stored))
                .map_err(DeltaError::Scratch)?;
            drop(scratch);
            let ((plain, records), start) = (
                stored.split_at(page.plain_bytes as usize),
                window.plain.len() as u32,
            );
            window.plain.extend_from_slice(plain);
            window
                .matches
                .extend(
                    records
                        .as_chunks::<2>()
                        .0
                        .as_chunks::<3>()
                        .0
                        .iter()
                        .map(|record| {
                            let [at, length, distance] = record.map(u16::from_le_bytes);
                            Match {
                                at: start + u32::from(at),
                                length,
                                distance,
                            }
                        }),
                );
        }
        Ok(window)
    }
}
