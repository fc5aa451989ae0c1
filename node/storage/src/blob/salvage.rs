//! Reads blobs from a damaged data directory.
//!
//! It takes no lock, and needs neither the identity files nor the replicated state. It does not verify the blobs, so
//! the receiver must check their digests.

use std::fs::File;
use std::path::Path;

use bytes::Bytes;
use oci::Digest;

use super::files::{self, Files};
use super::options::BlobOptions;
use super::shelf::Shelf;
use super::trash;
use crate::error::BlobError;

/// The unverified content of a blob.
pub enum Salvaged {
    /// A small blob that was stored in the local index.
    Inline(Bytes),
    /// A blob file from the blob directory or its trash.
    File(File),
}

/// A data directory opened for salvage.
pub struct SalvageSource {
    files: Files,
    shelf: Result<Shelf, BlobError>,
}

impl SalvageSource {
    /// Opens the data directory without changing it.
    ///
    /// # Errors
    /// Fails if the blob directory cannot be read.
    pub fn open(data: &Path) -> Result<SalvageSource, BlobError> {
        let files = Files::below(data);
        std::fs::read_dir(files.blobs()).map_err(BlobError::io("read", files.blobs()))?;
        Ok(SalvageSource {
            files,
            shelf: Shelf::inspect(data, &BlobOptions::default()),
        })
    }

    /// Returns the error from opening the local index, if any. In that case, the small blobs stored in the index cannot
    /// be salvaged.
    pub fn index_error(&self) -> Option<&BlobError> {
        self.shelf.as_ref().err()
    }

    /// Returns the content stored under `digest`, if it has the expected size.
    ///
    /// # Errors
    /// Fails if the blob's file exists but cannot be opened.
    pub fn find(&self, digest: &Digest, size_bytes: u64) -> Result<Option<Salvaged>, BlobError> {
        let inline = self.shelf.iter().find_map(|shelf| shelf.index.body(digest));
        if let Some(body) = inline.filter(|body| body.len() as u64 == size_bytes) {
            return Ok(Some(Salvaged::Inline(body)));
        }
        let trashed = self.files.blobs().join(trash::DIRECTORY);
        for path in [
            self.files.blob(digest),
            trashed.join(trash::file_name(digest)),
        ] {
            let has_size = |file: &File| file.metadata().is_ok_and(|stat| stat.len() == size_bytes);
            if let Some(file) = files::open_regular_file(&path)?.filter(has_size) {
                return Ok(Some(Salvaged::File(file)));
            }
        }
        Ok(None)
    }
}
