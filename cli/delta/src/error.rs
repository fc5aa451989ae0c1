//! Errors from creating or applying a layer patch.

use std::io;

/// An error from creating or applying a layer patch.
#[derive(Debug, thiserror::Error)]
pub enum DeltaError {
    /// A layer cannot be rebuilt, or a patch is damaged or was made for another base.
    #[error("malformed or unsupported input: {0}")]
    Malformed(&'static str),
    /// Reading an input stream or writing the output stream failed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// Reading or writing the temporary file that holds the decompressed base layer failed.
    #[error("failed to use the scratch space: {0}")]
    Scratch(io::Error),
}

pub(crate) type Result<T> = std::result::Result<T, DeltaError>;

pub(crate) fn require(holds: bool, problem: &'static str) -> Result<()> {
    if holds {
        Ok(())
    } else {
        Err(DeltaError::Malformed(problem))
    }
}
