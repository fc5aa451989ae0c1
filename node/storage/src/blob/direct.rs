//! Writes that bypass the page cache (decision 39).
//!
//! Filling the cache with a large upload costs about as much CPU time as hashing it, and evicts the blobs that are being pulled.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;
use std::sync::{Mutex, MutexGuard};

use bytes::Bytes;
use rustix::fs::OFlags;
use rustix::io::Errno;

use super::files;

/// The required alignment, in bytes, of a direct write's file offset, length and buffer address.
pub(super) const ALIGNMENT: usize = 4096;

/// The size of a direct write's batch, as a multiple of the normal batch size.
pub(super) const BATCHES: u64 = 4;

/// The minimum size of a direct write. Direct writes wait for the disk, so they only pay off when they are large.
const WRITE_MIN_BYTES: usize = 512 << 10;
const WRITE_MAX_BYTES: usize = 3 << 20;

/// The shared buffers for direct writes, allocated on first use. If none is free, an upload writes through the page
/// cache.
static BUFFERS: [Mutex<Vec<u8>>; 4] = [const { Mutex::new(Vec::new()) }; 4];

/// A prepared direct write, with its own file descriptor and buffer.
pub(super) struct DirectWrite<'a> {
    file: File,
    buffer: MutexGuard<'static, Vec<u8>>,
    pieces: &'a [Bytes],
    offset: u64,
}

impl<'a> DirectWrite<'a> {
    /// Prepares a direct write of `pieces` at `offset` in `file`, which is at `path`. Returns `None` if the data must
    /// go through the page cache instead.
    pub(super) fn prepare(
        file: &File,
        path: &Path,
        pieces: &'a [Bytes],
        offset: u64,
    ) -> Option<Self> {
        let len: usize = pieces.iter().map(Bytes::len).sum();
        let is_aligned = offset.is_multiple_of(ALIGNMENT as u64) && len.is_multiple_of(ALIGNMENT);
        if !is_aligned || !(WRITE_MIN_BYTES..=WRITE_MAX_BYTES).contains(&len) {
            return None;
        }
        Some(DirectWrite {
            buffer: BUFFERS.iter().find_map(|buffer| buffer.try_lock().ok())?,
            file: reopen(file, path)?,
            pieces,
            offset,
        })
    }

    /// Performs the write. Returns false if the device requires a different alignment.
    pub(super) fn run(mut self) -> io::Result<bool> {
        let buffer = &mut *self.buffer;
        buffer.clear();
        buffer.reserve_exact(WRITE_MAX_BYTES + ALIGNMENT);
        let start = buffer.as_ptr().addr().wrapping_neg() % ALIGNMENT;
        buffer.resize(start, 0);
        for piece in self.pieces {
            buffer.extend_from_slice(piece);
        }
        match self.file.write_all_at(&buffer[start..], self.offset) {
            Err(error) if Errno::from_io_error(&error) == Some(Errno::INVAL) => Ok(false),
            written => written.map(|()| true),
        }
    }
}

/// Opens the file again for direct I/O, because readers share the original descriptor. Returns `None` if that fails,
/// for example on a file system without direct I/O, or if `path` is now a different file.
fn reopen(file: &File, path: &Path) -> Option<File> {
    let direct = files::open_regular(path, OFlags::WRONLY | OFlags::DIRECT).ok()??;
    let inode = |file: &File| file.metadata().ok().map(|stat| (stat.dev(), stat.ino()));
    (inode(file)? == inode(&direct)?).then_some(direct)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_large_aligned_writes_to_the_same_file_are_direct() {
        // Not in /tmp, which may be a tmpfs without direct I/O.
        let beside = std::env::current_exe().unwrap();
        let file = tempfile::NamedTempFile::new_in(beside.parent().unwrap()).unwrap();
        let bytes = Bytes::from_iter((1..=251).cycle().take(WRITE_MIN_BYTES));
        let pieces = [bytes.slice(..1001), bytes.slice(1001..)];
        let prepare =
            |pieces, offset| DirectWrite::prepare(file.as_file(), file.path(), pieces, offset);
        assert!(prepare(&pieces, 1).is_none());
        assert!(prepare(&pieces[1..], 0).is_none());
        let other = tempfile::tempfile().unwrap();
        assert!(DirectWrite::prepare(&other, file.path(), &pieces, 0).is_none());

        assert!(prepare(&pieces, ALIGNMENT as u64).unwrap().run().unwrap());
        assert!(std::fs::read(file.path()).unwrap()[ALIGNMENT..] == bytes);
    }
}
