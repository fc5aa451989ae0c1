//! Reads from the page cache without blocking. No other thread is involved, so the bytes stay in this core's CPU cache
//! until TLS encrypts them.

use std::fs::File;
use std::io::IoSliceMut;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use rustix::io::{ReadWriteFlags, preadv2};

use super::CHUNK_BYTES;

/// The maximum number of buffers kept for reuse, 4 MiB in total. Reusing a buffer avoids zeroing a new one.
const SPARES_MAX: usize = 16;

static SPARES: Mutex<Vec<Vec<u8>>> = Mutex::new(Vec::new());

fn spares() -> MutexGuard<'static, Vec<Vec<u8>>> {
    SPARES.lock()
}

struct Buffer(Vec<u8>);

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        if self.0.len() == CHUNK_BYTES {
            let mut spares = spares();
            if spares.len() < SPARES_MAX {
                spares.push(std::mem::take(&mut self.0));
            }
        }
    }
}

/// Reads `len` bytes at `offset` from the page cache. Returns `None` if some of them are not cached, or if the file
/// system cannot read without blocking.
pub(super) fn read(file: &File, offset: u64, len: usize) -> Option<Bytes> {
    let spare = (len == CHUNK_BYTES).then(|| spares().pop()).flatten();
    let mut buffer = Buffer(spare.unwrap_or_else(|| vec![0; len]));
    let slices = &mut [IoSliceMut::new(&mut buffer.0)];
    let read = preadv2(file, slices, offset, ReadWriteFlags::NOWAIT).ok()?;
    (read == len).then(|| Bytes::from_owner(buffer))
}
