//! Errors of patches.

use std::io;

/// Why a patch cannot be made or applied.
#[derive(Debug, thiserror::Error)]
pub enum DeltaError {
    /// A layer cannot be rebuilt, or a patch is damaged or was made for another base.
    #[error("malformed or unsupported input: {0}")]
    Malformed(&'static str),
    /// An input or the output failed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The scratch space failed.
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
