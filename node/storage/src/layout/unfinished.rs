//! Marks a data directory as unfinished while `argosy init` or `join` sets it up. No node starts on a marked directory.
//! If the command is interrupted and run again, it can therefore safely delete the files that the first run left.

use std::fs::{File, TryLockError};
use std::io::{self, Read as _, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use crate::durable;
use crate::error::StorageError;

const MARK_MAX_BYTES: u64 = 8 << 10;

/// Returns the path of the marker file. The file contains the path of the configuration that is being written.
pub fn path(root: &Path) -> PathBuf {
    root.join("unfinished")
}

/// The locked marker file of a running `argosy init` or `join`. Dropping this value unlocks the file, but does not
/// delete it.
#[derive(Debug)]
pub struct Mark {
    path: PathBuf,
    lock: File,
}

impl Drop for Mark {
    /// Unlocks the file explicitly. Closing it is not enough, because a newly forked child process shares the lock
    /// until it calls `exec`.
    fn drop(&mut self) {
        drop(self.lock.unlock());
    }
}

impl Mark {
    /// Creates, locks and syncs the marker file, and records the path `config` in it.
    pub fn create(root: &Path, config: &Path) -> Result<Mark, StorageError> {
        let path = path(root);
        let mut file = File::create_new(&path).map_err(StorageError::io("create", &path))?;
        lock(&file, &path)?;
        let written = file.write_all(config.as_os_str().as_bytes());
        if let Err(error) = written.and_then(|()| file.sync_all()) {
            drop(std::fs::remove_file(&path));
            return Err(StorageError::io("write", &path)(error));
        }
        durable::sync_dir(root)?;
        Ok(Mark { path, lock: file })
    }

    /// Returns the marker that an interrupted command left for `config`. Returns `None` if there is no marker, or if it
    /// names a different configuration.
    pub fn left_for(root: &Path, config: &Path) -> Result<Option<Mark>, StorageError> {
        let (path, mut named) = (path(root), Vec::new());
        let file = match File::open(&path) {
            Ok(file) => file,
            Err(_) if path.symlink_metadata().is_err() => return Ok(None),
            Err(error) => return Err(StorageError::io("open", &path)(error)),
        };
        lock(&file, &path)?;
        let read = io::BufReader::new(&file)
            .take(MARK_MAX_BYTES)
            .read_to_end(&mut named);
        read.map_err(StorageError::io("read", &path))?;
        if named.is_empty() {
            // An empty marker means that the command was interrupted before it wrote anything else.
            return durable::remove_file(&path).map(|()| None);
        }
        let mark = Mark { path, lock: file };
        Ok((named == config.as_os_str().as_bytes()).then_some(mark))
    }

    /// Deletes the marker file. Call it once the directory is completely set up, or has been emptied again.
    pub fn remove(&self) -> Result<(), StorageError> {
        durable::remove_file(&self.path)
    }
}

fn lock(file: &File, path: &Path) -> Result<(), StorageError> {
    file.try_lock().map_err(|error| match error {
        TryLockError::WouldBlock => StorageError::Refused {
            path: path.to_owned(),
            why: "another `argosy init` or `join` is setting up this directory".to_owned(),
        },
        TryLockError::Error(error) => StorageError::io("lock", path)(error),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_same_command_takes_over_and_only_once_the_first_has_ended() {
        let directory = tempfile::tempdir().unwrap();
        let (root, config) = (directory.path(), Path::new("/etc/a.toml"));
        assert!(Mark::left_for(root, config).unwrap().is_none());
        let running = Mark::create(root, config).unwrap();
        Mark::left_for(root, config).unwrap_err();
        drop(running);
        let other = Mark::left_for(root, Path::new("/etc/b.toml"));
        assert!(other.unwrap().is_none() && path(root).exists());
        Mark::left_for(root, config)
            .unwrap()
            .unwrap()
            .remove()
            .unwrap();
        assert!(!path(root).exists());
    }
}
