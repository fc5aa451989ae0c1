//! States on their way in.

use std::io::{self, Write};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use oci::{Algorithm, Hasher};
use runtime::Age as _;
use storage::error::StorageError;
use storage::failpoints::hit;
use storage::state::StateCheckpoint;

use super::CHUNK_BYTES;
use crate::types::LogId;

/// What comes goes to the disk in parts of this size: all at once it would hold up the syncs of whoever shares the disk.
const SYNCED_BYTES: u64 = 8 << 20;

/// As much of a state as came. It outlives a transfer that breaks, so that the next one sends only the rest.
pub(crate) struct Incoming {
    /// The last entry that the state has applied.
    pub(crate) last: LogId,
    pub(crate) size_bytes: u64,
    hasher: Hasher,
    received: ReceivedFile,
    file: Arc<std::fs::File>,
    /// When the last of it came.
    touched: Instant,
}

impl Incoming {
    /// Nothing yet of the state that has applied `last`.
    pub(crate) fn begin(directory: &Path, last: LogId) -> Result<Incoming, StorageError> {
        let (received, file) = ReceivedFile::create(directory)?;
        Ok(Incoming {
            last,
            size_bytes: 0,
            hasher: Hasher::new(Algorithm::Sha256),
            received,
            file: Arc::new(file),
            touched: runtime::now(),
        })
    }

    /// Whether this is what a transfer of the state with `last` leaves out: so many bytes, with this digest.
    pub(crate) fn is_followed_by(&self, last: LogId, skipped_bytes: u64, digest: &[u8]) -> bool {
        let here = (self.last, self.size_bytes);
        here == (last, skipped_bytes) && self.hasher.clone().finish().to_key() == digest
    }

    /// Adds the next bytes. After an error the file is of no use.
    pub(crate) async fn add(&mut self, data: &Bytes) -> io::Result<()> {
        hit("snapshot_receive_chunk")?;
        let (file, chunk, offset) = (self.file.clone(), data.clone(), self.size_bytes);
        let end = offset + data.len() as u64;
        // At an offset, so that a write whose caller was cancelled can be repeated.
        let write = move || {
            file.write_all_at(&chunk, offset)?;
            if end / SYNCED_BYTES > offset / SYNCED_BYTES {
                file.sync_data()?;
            }
            io::Result::Ok(())
        };
        runtime::blocking(write).await??;
        self.hasher.update(data);
        self.size_bytes = end;
        self.touched = runtime::now();
        Ok(())
    }

    /// All of it came.
    pub(crate) fn finish(self) -> ReceivedFile {
        self.received
    }

    /// Whether nobody sent anything for longer than `resume`.
    pub(crate) fn is_given_up(&self, resume: Duration) -> bool {
        self.touched.age() > resume
    }
}

/// The directory in which a backup's state is checked.
pub(crate) const SCRATCH_STATE: &str = "check";

/// A received state on disk, removed when dropped.
pub(crate) struct ReceivedFile(PathBuf);

impl ReceivedFile {
    /// An empty file with a new name.
    pub(crate) fn create(directory: &Path) -> Result<(ReceivedFile, std::fs::File), StorageError> {
        let file = ReceivedFile(directory.join(format!("{:016x}.received", rand::random::<u64>())));
        let opened = std::fs::OpenOptions::new()
            .write(true)
            .create_new(true)
            .open(&file.0);
        match opened {
            Ok(opened) => Ok((file, opened)),
            Err(source) => Err(file.failed("create", source)),
        }
    }

    pub(super) fn exported(
        checkpoint: &dyn StateCheckpoint,
        directory: &Path,
    ) -> Result<ReceivedFile, StorageError> {
        let (file, opened) = ReceivedFile::create(directory)?;
        let mut sink = io::BufWriter::with_capacity(CHUNK_BYTES, opened);
        checkpoint.export(&mut sink)?;
        sink.flush()
            .map_err(|source| file.failed("write", source))?;
        Ok(file)
    }

    pub(crate) fn open(&self) -> Result<std::fs::File, StorageError> {
        std::fs::File::open(&self.0).map_err(|source| self.failed("open", source))
    }

    fn failed(&self, action: &'static str, source: io::Error) -> StorageError {
        StorageError::Io {
            action,
            path: self.0.clone(),
            source,
        }
    }
}

impl Drop for ReceivedFile {
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_file(&self.0) {
            tracing::warn!(path = %self.0.display(), %error, "failed to remove a received snapshot");
        }
    }
}

/// Makes the directory for received snapshots and removes what a crash left in it.
pub(crate) fn prepare_directory(directory: &Path) -> Result<(), StorageError> {
    let failed = |source| StorageError::Io {
        action: "prepare",
        path: directory.to_owned(),
        source,
    };
    std::fs::create_dir_all(directory).map_err(failed)?;
    drop(std::fs::remove_dir_all(directory.join(SCRATCH_STATE)));
    for entry in std::fs::read_dir(directory).map_err(failed)? {
        let path = entry.map_err(failed)?.path();
        if path
            .extension()
            .is_some_and(|extension| extension == "received")
        {
            std::fs::remove_file(&path).map_err(failed)?;
        }
    }
    Ok(())
}
