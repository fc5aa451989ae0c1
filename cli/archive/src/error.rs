//! Errors from reading or writing an archive.

use std::io;
use std::path::{Path, PathBuf};

use airgap::FormatError;
use oci::Digest;

/// An error from reading or writing an archive.
#[derive(Debug, thiserror::Error)]
pub enum ArchiveError {
    /// An I/O operation on a file failed.
    #[error("{}: {source}", path.display())]
    Io {
        /// The path of the file that was being accessed.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The archive's metadata, such as its inventory or signature, is invalid or unsupported.
    #[error(transparent)]
    Format(#[from] FormatError),
    /// The content of a manifest or blob does not match its digest.
    #[error("the archive is damaged: the content of {0} does not match its digest")]
    DigestMismatch(Digest),
    /// The archive was corrupted or modified after it was written.
    #[error("the archive is damaged: {0}")]
    Damaged(String),
    /// The archive ends earlier than expected.
    #[error("the archive is truncated; copy it again")]
    Truncated,
    /// A file name or link in the archive points outside the archive.
    #[error("the archive contains an unsafe path, which could point outside the archive: {0:?}")]
    UnsafePath(String),
    /// The operation is not possible with this archive or these options. The string is the complete error message.
    #[error("{0}")]
    Unusable(String),
}

pub(crate) trait At<T> {
    /// Converts an I/O error on the file `path` into an [`ArchiveError`].
    fn at(self, path: &Path) -> Result<T, ArchiveError>;
}

impl<T> At<T> for io::Result<T> {
    fn at(self, path: &Path) -> Result<T, ArchiveError> {
        self.map_err(|source| match source.kind() {
            io::ErrorKind::UnexpectedEof => ArchiveError::Truncated,
            io::ErrorKind::InvalidData => ArchiveError::Damaged(source.to_string()),
            _ => ArchiveError::Io {
                path: path.to_owned(),
                source,
            },
        })
    }
}
