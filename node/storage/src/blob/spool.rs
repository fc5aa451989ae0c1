//! The file of a staged blob that outgrew memory. Everything here runs on blocking threads, one job at a time.

use std::fs::File;
use std::io::{self, IoSlice};
use std::num::NonZeroU64;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use oci::{Algorithm, Digest, Hasher};
use rustix::fs::Advice;
use rustix::io::Errno;

use super::direct::DirectWrite;
use super::files;
use super::follow::Feed;
use super::hashing::{Batch, Hashing, Sums};
use super::names::NameClaim;
use super::reader::read_full;
use super::space::Disk;
use super::stall::Direction;
use crate::error::BlobError;
use crate::failpoints;

/// Reading back, for a resumed upload or another digest algorithm.
const READ_BACK_BYTES: usize = 512 * 1024;
/// Of a peer's copy, which is less likely to be pulled soon than an upload.
const REPLICA_CACHED_BYTES: u64 = 16 << 20;

/// What a spool needs to know of its store.
pub(super) struct SpoolTarget {
    pub path: PathBuf,
    pub disk: Arc<Disk>,
    pub write_back_bytes: u64,
    pub direct_after_bytes: Option<u64>,
    pub is_replica: AtomicBool,
    /// Held until the last job is done.
    pub _claim: NameClaim,
}

impl SpoolTarget {
    /// Whether the bytes at `offset` should bypass the page cache. Readers would then have to wait for the disk.
    pub(super) fn is_direct(&self, offset: u64, feed: &Feed) -> bool {
        let is_cold = self.is_replica.load(Ordering::Relaxed) && offset >= REPLICA_CACHED_BYTES;
        self.direct_after_bytes
            .is_some_and(|after| is_cold || offset >= after)
            && !feed.has_readers()
    }
}

/// The file, and everything computed over its bytes so far.
pub(super) struct Spool {
    target: Arc<SpoolTarget>,
    feed: Arc<Feed>,
    /// Created by the first write.
    file: Option<Arc<File>>,
    written_bytes: u64,
    synced_bytes: u64,
    written_back_bytes: u64,
    /// Every write since the last sync was direct.
    is_cache_clean: bool,
    entry_is_synced: bool,
    hashing: Hashing,
    /// The digest of all bytes, once computed.
    known: Option<Digest>,
    is_lost: bool,
}

impl Spool {
    /// A spool without a file yet.
    pub(super) fn new(target: Arc<SpoolTarget>, feed: Arc<Feed>, algorithm: Algorithm) -> Self {
        Spool {
            target,
            feed,
            file: None,
            written_bytes: 0,
            synced_bytes: 0,
            written_back_bytes: 0,
            is_cache_clean: false,
            entry_is_synced: false,
            hashing: Hashing::new(Sums::new(algorithm)),
            known: None,
            is_lost: false,
        }
    }

    /// Goes on with what an interrupted upload left: hashes all of it again. `None` when there is nothing.
    pub(super) fn resume(
        target: Arc<SpoolTarget>,
        feed: Arc<Feed>,
    ) -> Result<Option<Self>, BlobError> {
        let Some(file) = files::open_upload(&target.path)? else {
            return Ok(None);
        };
        let file = Arc::new(file);
        // Pages whose sync failed before a restart may still be in the cache, marked clean: only the disk knows what
        // is durable.
        let _ = rustix::fs::fadvise(&file, 0, None, Advice::DontNeed);
        let mut spool = Spool::new(target, feed, Algorithm::Sha256);
        let mut sums = Sums::new(Algorithm::Sha256);
        spool.written_bytes = spool.read_back(&file, u64::MAX, |bytes| sums.update(bytes))?;
        spool.hashing = Hashing::new(sums);
        spool.feed.publish(&file, spool.written_bytes);
        spool.file = Some(file);
        Ok(Some(spool))
    }

    /// Whether the bytes can still become a blob.
    pub(super) fn is_lost(&self) -> bool {
        self.is_lost
    }

    /// Whether followers read from the file already.
    pub(super) fn has_file(&self) -> bool {
        self.file.is_some()
    }

    pub(super) fn path(&self) -> &Path {
        &self.target.path
    }

    pub(super) fn written_bytes(&self) -> u64 {
        self.written_bytes
    }

    /// One CRC-32C per chunk.
    pub(super) fn checksums(&self) -> Result<Arc<[u32]>, BlobError> {
        let sums = self.hashing.sums().ok_or(BlobError::Gone)?;
        Ok(sums.checksums.finish().into())
    }

    /// The digest of all bytes, after [`Spool::compute`].
    pub(super) fn digest(&self, algorithm: Algorithm) -> Option<Digest> {
        self.known.filter(|digest| digest.algorithm() == algorithm)
    }

    /// Waits for the running hash, or reads the file back for another algorithm.
    pub(super) fn compute(&mut self, algorithm: Algorithm) -> Result<(), BlobError> {
        if self.hashing.algorithm() == algorithm {
            self.known = self.hashing.sums().map(|sums| sums.hasher.finish());
            return Ok(());
        }
        let mut hasher = Hasher::new(algorithm);
        if let Some(file) = self.usable_file()? {
            self.read_back(&file, self.written_bytes, |bytes| hasher.update(bytes))?;
        }
        self.known = Some(hasher.finish());
        Ok(())
    }

    /// Appends. After an error nothing of these bytes counts, and the spool is as it was before.
    pub(super) fn write(&mut self, batch: Batch) -> Result<(), BlobError> {
        let pieces = &batch.pieces;
        self.target.disk.check_writable()?;
        let file = match self.usable_file()? {
            Some(file) => file,
            None => Arc::new(files::create_upload(self.path(), &self.target.disk)?),
        };
        let direct = self.prepare_direct(&file, pieces)?;
        let written = failpoints::hit("tmp_write").and_then(|()| {
            if direct.map_or(Ok(false), DirectWrite::run)? {
                return Ok(());
            }
            self.is_cache_clean = false;
            write_all(&file, pieces, self.written_bytes)
        });
        if let Err(error) = written {
            self.undo(&file);
            return Err(self.target.disk.write_failed("write", self.path(), error));
        }
        self.known = None;
        self.written_bytes += pieces.iter().map(|piece| piece.len() as u64).sum::<u64>();
        self.feed.publish(&file, self.written_bytes);
        self.hashing.push(batch);
        self.file = Some(Arc::clone(&file));
        self.start_write_back(&file)
    }

    fn prepare_direct<'a>(
        &mut self,
        file: &File,
        pieces: &'a [Bytes],
    ) -> Result<Option<DirectWrite<'a>>, BlobError> {
        if !self.target.is_direct(self.written_bytes, &self.feed) {
            return Ok(None);
        }
        let direct = DirectWrite::prepare(file, self.path(), pieces, self.written_bytes);
        // It would overtake dirty pages, and a power loss could leave a hole that a resumed upload takes for data.
        if direct.is_some() && !self.is_cache_clean {
            self.sync_data()?;
        }
        Ok(direct)
    }

    /// Makes the bytes durable, and the file's name too, for an upload that is to survive a restart.
    pub(super) fn sync(&mut self) -> Result<(), BlobError> {
        self.sync_data()?;
        let Some(directory) = self
            .path()
            .parent()
            .filter(|_| self.has_file() && !self.entry_is_synced)
        else {
            return Ok(());
        };
        files::sync_directory(directory)
            .map_err(|error| self.target.disk.sync_failed(directory, error))?;
        self.entry_is_synced = true;
        Ok(())
    }

    /// Makes the bytes durable. A failed sync is not tried again: the bytes are lost.
    pub(super) fn sync_data(&mut self) -> Result<(), BlobError> {
        self.target.disk.check_writable()?;
        let Some(file) = self.usable_file()? else {
            return Ok(());
        };
        if self.synced_bytes < self.written_bytes {
            let synced = self.target.disk.file_stalls.track(Direction::Write, || {
                failpoints::hit("tmp_before_fsync")
                    .and_then(|()| crate::fsync::timed("blob", || file.sync_data()))
            });
            if let Err(error) = synced {
                self.is_lost = true;
                return Err(self.target.disk.sync_failed(self.path(), error));
            }
            self.synced_bytes = self.written_bytes;
        }
        self.is_cache_clean = true;
        Ok(())
    }

    /// The file was moved away or must not be used again; followers keep reading it.
    pub(super) fn give_up(&mut self) {
        self.is_lost = true;
    }

    fn usable_file(&self) -> Result<Option<Arc<File>>, BlobError> {
        if self.is_lost {
            Err(BlobError::Gone)
        } else {
            Ok(self.file.clone())
        }
    }

    /// Removes what a failed write left: a resumed upload must not find bytes that nobody acknowledged.
    fn undo(&mut self, file: &File) {
        let undone = match self.file {
            Some(_) => file
                .set_len(self.written_bytes)
                .map_err(BlobError::io("shorten", self.path())),
            None => files::remove(self.path()),
        };
        if let Err(error) = undone {
            tracing::warn!(path = %self.path().display(), error = &error as &dyn std::error::Error,
                "failed to truncate an upload file");
        }
    }

    /// Tells the kernel to write out what is complete, without waiting. Otherwise it would hold hundreds of
    /// megabytes back and the sync at the end would wait for all of them.
    ///
    /// `DontNeed` does just that for dirty pages (Linux starts their write-back and keeps them until it is done;
    /// `sync_file_range` has no safe binding). Pages already clean may be dropped, which costs a follower that
    /// lags this far a read from disk.
    fn start_write_back(&mut self, file: &File) -> Result<(), BlobError> {
        let Some(len) = NonZeroU64::new(self.written_bytes - self.written_back_bytes) else {
            return Ok(());
        };
        if len.get() < self.target.write_back_bytes {
            return Ok(());
        }
        // Advice: a file system that does not take it only makes the last sync longer.
        let _ = rustix::fs::fadvise(file, self.written_back_bytes, Some(len), Advice::DontNeed);
        self.written_back_bytes = self.written_bytes;
        self.target.disk.check_room()
    }

    /// Passes the first `limit_bytes` of the file on in order; returns how many there were.
    fn read_back(
        &self,
        file: &File,
        limit_bytes: u64,
        mut take: impl FnMut(&[u8]),
    ) -> Result<u64, BlobError> {
        let mut buffer = vec![0; READ_BACK_BYTES];
        let mut offset = 0;
        loop {
            let wanted = usize::try_from(limit_bytes - offset)
                .map_or(READ_BACK_BYTES, |rest| rest.min(READ_BACK_BYTES));
            let read = read_full(file, offset, &mut buffer[..wanted])
                .map_err(BlobError::io("read", self.path()))?;
            if read == 0 {
                return Ok(offset);
            }
            take(&buffer[..read]);
            offset += read as u64;
        }
    }
}

/// Writes all pieces in as few calls as the kernel allows.
fn write_all(file: &File, pieces: &[Bytes], mut offset: u64) -> io::Result<()> {
    let mut slices: Vec<IoSlice<'_>> = pieces.iter().map(|piece| IoSlice::new(piece)).collect();
    let mut rest = slices.as_mut_slice();
    // The kernel takes at most 1,024 slices in one call.
    while !rest.is_empty() {
        match rustix::io::pwritev(file, &rest[..rest.len().min(1024)], offset) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(written) => {
                offset += written as u64;
                IoSlice::advance_slices(&mut rest, written);
            }
            Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}
