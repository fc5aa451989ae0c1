//! Marks a data directory while `argosy init` or `join` sets it up. No node starts on it, so the same command may remove what
//! an interrupted run has left.

use std::fs::{File, TryLockError};
use std::io::{self, Read as _, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use crate::durable;
use crate::error::StorageError;

const MARK_MAX_BYTES: u64 = 8 << 10;

/// The file, which names the configuration that is being written.
pub fn path(root: &Path) -> PathBuf {
    root.join("unfinished")
}

/// The mark of a running command. It stays on disk when this is dropped.
#[derive(Debug)]
pub struct Mark {
    path: PathBuf,
    lock: File,
}

impl Drop for Mark {
    /// A child process that was just forked shares the lock until it runs its program.
    fn drop(&mut self) {
        drop(self.lock.unlock());
    }
}

impl Mark {
    /// Marks the directory for `config`, durably.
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

    /// The mark that an interrupted command has left for `config`. `None` if there is none, or if it is for another one.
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
            // It ended before it wrote anything else.
            return durable::remove_file(&path).map(|()| None);
        }
        let mark = Mark { path, lock: file };
        Ok((named == config.as_os_str().as_bytes()).then_some(mark))
    }

    /// The directory is finished, or empty again.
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
