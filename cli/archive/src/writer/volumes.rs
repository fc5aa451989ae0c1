//! Writes a tar stream to one file or to several numbered parts. The file names end in `.partial` until all files are
//! complete.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use oci::{Algorithm, Hasher};
use trust::signing::SigningKey;

use super::{Destination, Written};
use crate::parts::{self, COUNT_MAX, TRAILER_BYTES, Trailer};

pub(super) struct Volumes {
    path: PathBuf,
    /// The maximum number of bytes in a part, excluding its trailer. `None` if the archive is not split.
    capacity: Option<u64>,
    snapshot: String,
    key: Arc<SigningKey>,
    /// The final paths, without `.partial`, of the files created so far.
    paths: Vec<PathBuf>,
    /// A lock on the first file, which prevents another export from writing to the same path.
    _lock: File,
    file: File,
    hasher: Hasher,
    file_bytes: u64,
    total_bytes: u64,
}

fn partial(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".partial");
    name.into()
}

/// Creates and locks the `.partial` file for `path`. If a killed export left that file behind, it is truncated and
/// reused.
fn start(path: &Path) -> io::Result<File> {
    let file = File::options()
        .write(true)
        .create(true)
        .truncate(false)
        .open(partial(path))?;
    if let Err(fs::TryLockError::WouldBlock) = file.try_lock() {
        return Err(io::Error::other("another export is writing to this path"));
    }
    file.set_len(0).map(|()| file)
}

impl Volumes {
    pub(super) fn create(
        to: &Destination,
        snapshot: &str,
        key: Arc<SigningKey>,
    ) -> io::Result<Volumes> {
        let first = to
            .part_bytes
            .map_or(to.path.clone(), |_| parts::path_of(&to.path, 1));
        let file = start(&first)?;
        Ok(Volumes {
            path: to.path.clone(),
            capacity: to.part_bytes.map(|bytes| bytes - TRAILER_BYTES as u64),
            snapshot: snapshot.to_owned(),
            key,
            paths: vec![first],
            _lock: file.try_clone()?,
            file,
            hasher: Hasher::new(Algorithm::Sha256),
            file_bytes: 0,
            total_bytes: 0,
        })
    }

    fn number(&self) -> u32 {
        u32::try_from(self.paths.len()).unwrap_or(u32::MAX)
    }

    fn close(&mut self, is_last: bool) -> io::Result<()> {
        if self.capacity.is_some() {
            let digest =
                std::mem::replace(&mut self.hasher, Hasher::new(Algorithm::Sha256)).finish();
            self.file.write_all(&Trailer::signed(
                &self.key,
                &self.snapshot,
                self.number(),
                is_last,
                self.file_bytes,
                digest,
            ))?;
            self.total_bytes += TRAILER_BYTES as u64;
        }
        self.file.sync_all()
    }

    pub(super) fn finish(mut self) -> io::Result<Written> {
        self.close(true)?;
        if let Some(path) = self.paths.iter().find(|path| path.exists()) {
            return Err(io::Error::other(format!(
                "{} exists already",
                path.display()
            )));
        }
        self.paths
            .iter()
            .try_for_each(|path| fs::rename(partial(path), path))?;
        File::open(super::parent_of(&self.path))?.sync_all()?;
        Ok(Written {
            paths: std::mem::take(&mut self.paths),
            bytes: self.total_bytes,
        })
    }
}

impl Write for Volumes {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // Close a full part only when more data arrives, because its trailer must say whether it is the last part.
        if self.capacity == Some(self.file_bytes) && !bytes.is_empty() {
            if self.number() == COUNT_MAX {
                return Err(io::Error::other(format!(
                    "the snapshot would need more than {COUNT_MAX} parts; raise --part-size"
                )));
            }
            self.close(false)?;
            let next = parts::path_of(&self.path, self.number() + 1);
            (self.file, self.file_bytes) = (start(&next)?, 0);
            self.paths.push(next);
        }
        let room = self
            .capacity
            .and_then(|capacity| usize::try_from(capacity - self.file_bytes).ok());
        let length = self
            .file
            .write(&bytes[..room.unwrap_or(usize::MAX).min(bytes.len())])?;
        if self.capacity.is_some() {
            self.hasher.update(&bytes[..length]);
        }
        self.file_bytes += length as u64;
        self.total_bytes += length as u64;
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for Volumes {
    fn drop(&mut self) {
        for path in &self.paths {
            // Errors are ignored, because the next export to the same path overwrites leftover files.
            let _ = fs::remove_file(partial(path));
        }
    }
}
