//! Reading a committed blob, verified chunk by chunk.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use bytes::Bytes;
use metadata::mutant::Mutant;
use oci::Digest;

use super::CHUNK_BYTES;
use super::checksum::{Crc, chunk_len};
use super::recent_checks::Check;
use super::stall::{Direction, StallDetector};
use super::{page_cache, threads};
use crate::error::BlobError;
use crate::failpoints;

/// Most chunks that one read returns: 1 MiB, which bounds the memory of a reader.
const READ_CHUNKS: u64 = 4;

/// What `verify` reads at a time: it stays in the processor's cache between the copy and the checksum.
const VERIFY_BYTES: usize = 64 * 1024;

#[derive(Clone)]
enum Source {
    Memory(Bytes),
    File(Arc<File>),
}

/// A committed blob opened for reading. Cheap to clone. Keeps working after the file was unlinked.
#[derive(Clone)]
pub struct BlobReader {
    digest: Digest,
    size_bytes: u64,
    checksums: Arc<[u32]>,
    source: Source,
    /// The detector that is told about reads of the file.
    stalls: Option<Arc<StallDetector>>,
}

impl BlobReader {
    /// A blob whose bytes are in memory.
    pub(super) fn memory(digest: Digest, bytes: Bytes, checksums: Arc<[u32]>) -> Self {
        BlobReader {
            digest,
            size_bytes: bytes.len() as u64,
            checksums,
            source: Source::Memory(bytes),
            stalls: None,
        }
    }

    /// A blob in a file. The file may be shorter than `size_bytes`: then the chunks it lacks are damaged.
    pub(super) fn file_of(
        digest: Digest,
        size_bytes: u64,
        file: File,
        checksums: Arc<[u32]>,
    ) -> Self {
        BlobReader {
            digest,
            size_bytes,
            checksums,
            source: Source::File(Arc::new(file)),
            stalls: None,
        }
    }

    /// Makes a read that hangs count as a stall of the disk.
    pub(super) fn watched_by(self, stalls: &Arc<StallDetector>) -> Self {
        BlobReader {
            stalls: Some(Arc::clone(stalls)),
            ..self
        }
    }

    /// The bytes of an inline blob, if they are intact.
    pub(super) fn intact_body(&self) -> Option<Bytes> {
        match &self.source {
            Source::Memory(bytes) if self.verify_blocking(0..self.size_bytes).is_ok() => {
                Some(bytes.clone())
            }
            _ => None,
        }
    }

    /// Which blob.
    pub fn digest(&self) -> Digest {
        self.digest
    }

    /// Length of the blob.
    pub fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    /// The bytes from `offset` on: at least one and at most `limit_bytes`, empty only at the end (or for a
    /// limit of 0). One call returns at most what is left of the chunk of `offset` and three more chunks, so at
    /// most 1 MiB. Every chunk touched is read and checked whole before a byte of it is returned, so a limit
    /// below 256 KiB reads chunks again and again.
    ///
    /// # Errors
    /// `BlobError::Corrupt` names the first damaged chunk; nothing is returned then, not even of the good chunks
    /// before it, which can still be read by a smaller limit.
    pub async fn read_at(&self, offset: u64, limit_bytes: usize) -> Result<Bytes, BlobError> {
        let end = offset
            .saturating_add(limit_bytes as u64)
            .min(self.size_bytes);
        if offset >= end {
            return Ok(Bytes::new());
        }
        let first = offset / CHUNK_BYTES as u64;
        let end = end.min((first + READ_CHUNKS) * CHUNK_BYTES as u64);
        match &self.source {
            Source::Memory(_) => self.read_span(offset..end),
            Source::File(_) => {
                let reader = self.clone();
                let read = threads::run(move || reader.read_span(offset..end));
                read.await.unwrap_or(Err(self.corrupt(first)))
            }
        }
    }

    /// [`BlobReader::read_at`] within one chunk, on this thread. `None` unless the page cache has the chunk intact.
    pub fn read_cached(&self, offset: u64, limit_bytes: usize) -> Option<Bytes> {
        let Source::File(file) = &self.source else {
            return None;
        };
        let chunk = offset / CHUNK_BYTES as u64;
        let len = chunk_len(self.size_bytes, chunk);
        let start = usize::try_from(offset % CHUNK_BYTES as u64).ok();
        let start = start.filter(|start| *start < len)?;
        let bytes = page_cache::read(file, chunk * CHUNK_BYTES as u64, len)?;
        self.expect(chunk, crc_fast::crc32_iscsi(&bytes)).ok()?;
        Some(bytes.slice(start..len.min(start.saturating_add(limit_bytes))))
    }

    /// Checks the chunks that cover `range` (cut to the blob) without returning them: for a front that sends the
    /// file itself. Bounded memory whatever the range. Readers of one file share a check for a second.
    ///
    /// # Errors
    /// `BlobError::Corrupt` names the first damaged chunk.
    pub async fn verify(&self, range: Range<u64>) -> Result<(), BlobError> {
        let check = self
            .file()
            .and_then(|file| Check::of(self.digest, &file, range.clone()));
        if check.as_ref().is_some_and(Check::has_passed) {
            return Ok(());
        }
        let (reader, started) = (self.clone(), runtime::now());
        let verified = threads::run(move || reader.verify_blocking(range));
        verified.await.unwrap_or(Err(self.corrupt(0)))?;
        if let Some(check) = check {
            check.pass(started);
        }
        Ok(())
    }

    /// [`BlobReader::verify`] for callers on a blocking thread.
    pub fn verify_blocking(&self, range: Range<u64>) -> Result<(), BlobError> {
        let end = range.end.min(self.size_bytes);
        if range.start >= end {
            return Ok(());
        }
        let mut buffer = match &self.source {
            Source::Memory(_) => Vec::new(),
            Source::File(_) => vec![0; VERIFY_BYTES],
        };
        for chunk in range.start / CHUNK_BYTES as u64..end.div_ceil(CHUNK_BYTES as u64) {
            let checksum = match &self.source {
                Source::Memory(bytes) => crc_fast::crc32_iscsi(&bytes[self.within(chunk)]),
                Source::File(file) => self.checksum_of(file, chunk, &mut buffer)?,
            };
            self.expect(chunk, checksum)?;
        }
        Ok(())
    }

    /// CRC-32C per 256 KiB chunk.
    pub fn checksums(&self) -> Arc<[u32]> {
        Arc::clone(&self.checksums)
    }

    /// The file, for a front that can send it without copying (after [`BlobReader::verify`]); `None` when the
    /// blob is inline.
    pub fn file(&self) -> Option<Arc<File>> {
        match &self.source {
            Source::Memory(_) => None,
            Source::File(file) => Some(Arc::clone(file)),
        }
    }

    /// Reads and checks whole chunks, returns the bytes asked for. The range is within the blob, not empty.
    fn read_span(&self, range: Range<u64>) -> Result<Bytes, BlobError> {
        let chunks = range.start / CHUNK_BYTES as u64..range.end.div_ceil(CHUNK_BYTES as u64);
        let base = chunks.start * CHUNK_BYTES as u64;
        let whole = match &self.source {
            Source::Memory(bytes) => {
                self.verify_blocking(range.clone())?;
                bytes.slice(self.within(chunks.start).start..)
            }
            Source::File(file) => self.read_chunks(file, chunks)?,
        };
        // A span is at most `READ_CHUNKS` long, far below any usize.
        let [start, end] =
            [range.start, range.end].map(|at| usize::try_from(at - base).unwrap_or(usize::MAX));
        Ok(whole.slice(start..end))
    }

    /// Each chunk is checked while it is still in the processor's cache.
    fn read_chunks(&self, file: &File, chunks: Range<u64>) -> Result<Bytes, BlobError> {
        let mut buffer = Vec::with_capacity(
            chunks
                .clone()
                .map(|chunk| chunk_len(self.size_bytes, chunk))
                .sum(),
        );
        for chunk in chunks {
            let start = buffer.len();
            buffer.resize(start + chunk_len(self.size_bytes, chunk), 0);
            self.read(
                file,
                chunk,
                chunk * CHUNK_BYTES as u64,
                &mut buffer[start..],
            )?;
            self.expect(chunk, crc_fast::crc32_iscsi(&buffer[start..]))?;
        }
        Ok(buffer.into())
    }

    fn checksum_of(&self, file: &File, chunk: u64, buffer: &mut [u8]) -> Result<u32, BlobError> {
        let (mut offset, mut rest) = (
            chunk * CHUNK_BYTES as u64,
            chunk_len(self.size_bytes, chunk),
        );
        let mut checksum = Crc::default();
        while rest > 0 {
            let piece = &mut buffer[..rest.min(VERIFY_BYTES)];
            self.read(file, chunk, offset, piece)?;
            checksum.update(piece);
            offset += piece.len() as u64;
            rest -= piece.len();
        }
        Ok(checksum.finish())
    }

    /// Fills `piece`. When the file ends early or the disk gives up, the chunk must come from another holder
    /// just as if it were damaged.
    fn read(
        &self,
        file: &File,
        chunk: u64,
        offset: u64,
        piece: &mut [u8],
    ) -> Result<(), BlobError> {
        let read = match &self.stalls {
            Some(stalls) => stalls.track(Direction::Read, || read_blob(file, offset, piece)),
            None => read_blob(file, offset, piece),
        };
        match read {
            Ok(len) if len == piece.len() => Ok(()),
            Ok(_) => Err(self.corrupt(chunk)),
            Err(error) => {
                tracing::warn!(digest = %self.digest, error = &error as &dyn std::error::Error, "failed to read a blob");
                Err(self.corrupt(chunk))
            }
        }
    }

    /// Where a chunk is within bytes in memory.
    fn within(&self, chunk: u64) -> Range<usize> {
        // Bytes in memory are shorter than a usize counts.
        let start = usize::try_from(chunk)
            .unwrap_or(usize::MAX)
            .saturating_mul(CHUNK_BYTES);
        start..start + chunk_len(self.size_bytes, chunk)
    }

    fn expect(&self, chunk: u64, checksum: u32) -> Result<(), BlobError> {
        let known = usize::try_from(chunk)
            .ok()
            .and_then(|chunk| self.checksums.get(chunk));
        if known == Some(&checksum) || Mutant::UncheckedChunks.is_on() {
            Ok(())
        } else {
            Err(self.corrupt(chunk))
        }
    }

    fn corrupt(&self, chunk: u64) -> BlobError {
        BlobError::Corrupt {
            digest: self.digest,
            chunk,
        }
    }
}

/// [`read_full`] of a file of a committed blob.
pub(super) fn read_blob(file: &File, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
    failpoints::hit("blob_before_read")?;
    read_full(file, offset, buffer)
}

/// Fills `buffer` from `offset`; less only when the file ends. Returns how much.
pub(super) fn read_full(file: &File, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
    let mut len = 0;
    while len < buffer.len() {
        match file.read_at(&mut buffer[len..], offset + len as u64) {
            Ok(0) => break,
            Ok(read) => len += read,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(len)
}

#[cfg(test)]
mod tests {
    use oci::Algorithm;

    use super::*;
    use crate::blob::checksum::checksums;

    #[test]
    fn a_cached_read_returns_only_intact_bytes_of_one_chunk() {
        let body = Vec::from_iter((0u8..251).cycle().take(2 * CHUNK_BYTES + 10));
        // Beside the test binary, since a tmpfs cannot read without waiting.
        let directory = std::env::current_exe().unwrap();
        let file = tempfile::tempfile_in(directory.parent().unwrap()).unwrap();
        file.write_all_at(&body, 0).unwrap();
        let (digest, size) = (Digest::of(Algorithm::Sha256, &body), body.len());
        let copy = file.try_clone().unwrap();
        let reader = BlobReader::file_of(digest, size as u64, copy, checksums(&body).into());
        let read = |offset: usize, limit| reader.read_cached(offset as u64, limit);
        assert_eq!(read(5, usize::MAX).unwrap(), body[5..CHUNK_BYTES]);
        assert_eq!(read(CHUNK_BYTES, 7).unwrap(), body[CHUNK_BYTES..][..7]);
        assert_eq!(read(size - 3, 7).unwrap(), body[size - 3..]);
        assert_eq!(read(size, 7), None);

        file.write_all_at(b"rot", 1000).unwrap();
        assert_eq!(read(0, 7), None);
        // A reused buffer still has the bytes that the file has lost.
        drop(read(CHUNK_BYTES, 7));
        file.set_len(CHUNK_BYTES as u64 + 7).unwrap();
        assert_eq!(read(CHUNK_BYTES, 7), None);
    }
}
