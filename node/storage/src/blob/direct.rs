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

/// Of the offset, the length and the address of a direct write.
pub(super) const ALIGNMENT: usize = 4096;

/// How many ordinary batches make one for a direct write.
pub(super) const BATCHES: u64 = 4;

/// A direct write waits for the disk, which only a large one makes up for.
const WRITE_MIN_BYTES: usize = 512 << 10;
const WRITE_MAX_BYTES: usize = 3 << 20;

/// Allocated on first use. An upload that finds none free writes through the cache.
static BUFFERS: [Mutex<Vec<u8>>; 4] = [const { Mutex::new(Vec::new()) }; 4];

/// One direct write, with all that it needs.
pub(super) struct DirectWrite<'a> {
    file: File,
    buffer: MutexGuard<'static, Vec<u8>>,
    pieces: &'a [Bytes],
    offset: u64,
}

impl<'a> DirectWrite<'a> {
    /// Of `pieces` at `offset` of `file`, which is at `path`. `None` when they must be written through the cache.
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

    /// False when the device wants another alignment.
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

/// A descriptor of its own, because readers share the first. `None` on a file system without direct I/O.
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
