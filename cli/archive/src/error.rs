//! Why an archive cannot be read or written.

use std::io;
use std::path::{Path, PathBuf};

use airgap::FormatError;
use oci::Digest;

/// Why an archive cannot be read or written.
#[derive(Debug, thiserror::Error)]
pub enum ArchiveError {
    /// The operating system refused.
    #[error("{}: {source}", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// One of its documents is refused.
    #[error(transparent)]
    Format(#[from] FormatError),
    /// A manifest or blob is not what its name says.
    #[error("the archive is damaged: the content of {0} does not match its digest")]
    DigestMismatch(Digest),
    /// It is not as it was written.
    #[error("the archive is damaged: {0}")]
    Damaged(String),
    /// It ends early.
    #[error("the archive is truncated; copy it again")]
    Truncated,
    /// A name or link points outside it.
    #[error("the archive has a path that leaves it: {0:?}")]
    UnsafePath(String),
    /// It cannot be used as asked.
    #[error("{0}")]
    Unusable(String),
}

pub(crate) trait At<T> {
    /// Names the file of an I/O error.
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
