//! Writes a snapshot as a directory. Files are written directly to the destination without a final rename, because the
//! destination may be a mount point.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use super::Written;
use crate::layout::{INDEX, MARKER};

pub(super) struct Directory {
    root: PathBuf,
    /// A handle to the directory. It is opened before any file is written, because `syncfs` only reports errors that
    /// occur after the handle was opened.
    handle: File,
    is_new: bool,
    file: Option<File>,
    bytes: u64,
    is_finished: bool,
}

impl Directory {
    pub(super) fn create(root: &Path) -> io::Result<Directory> {
        let is_new = !root.exists();
        fs::create_dir_all(root)?;
        // Creating `blobs` acts as a lock: if two exports write to the same directory, the second export fails here.
        fs::create_dir(root.join("blobs"))?;
        Ok(Directory {
            root: root.to_owned(),
            handle: File::open(root)?,
            is_new,
            file: None,
            bytes: 0,
            is_finished: false,
        })
    }

    pub(super) fn begin(&mut self, name: &str) -> io::Result<()> {
        let path = self.root.join(name);
        fs::create_dir_all(super::parent_of(&path))?;
        self.file = Some(File::create_new(path)?);
        Ok(())
    }

    pub(super) fn finish(mut self) -> io::Result<Written> {
        // Sync the whole file system once, instead of syncing each of perhaps 100,000 files.
        rustix::fs::syncfs(&self.handle)?;
        self.is_finished = true;
        Ok(Written {
            paths: vec![self.root.clone()],
            bytes: self.bytes,
        })
    }
}

impl Write for Directory {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let length = self
            .file
            .as_mut()
            .ok_or(io::ErrorKind::NotFound)?
            .write(bytes)?;
        self.bytes += length as u64;
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        if self.is_finished {
            return;
        }
        // Cleanup errors are ignored, because readers reject an incomplete snapshot anyway.
        let _ = ["blobs", "argosy"].map(|name| fs::remove_dir_all(self.root.join(name)));
        let _ = [MARKER, INDEX].map(|name| fs::remove_file(self.root.join(name)));
        if self.is_new {
            let _ = fs::remove_dir(&self.root);
        }
    }
}
