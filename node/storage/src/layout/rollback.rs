//! Marks a data directory that may be an outdated copy. The mark stays until the node has verified that its data is
//! current, or has paused the jobs that could do harm with outdated data.

use std::path::Path;

use crate::durable;
use crate::error::StorageError;

pub(super) const MARK: &str = "accepted-copy";

pub(super) fn mark(root: &Path) -> Result<(), StorageError> {
    durable::write_file(&root.join(MARK), b"")
}

/// Returns true if [`super::accept_older_copy`] has marked the directory as possibly outdated, and [`clear`] has not
/// been called since.
pub fn is_marked(root: &Path) -> bool {
    root.join(MARK).exists()
}

/// Removes the marker file, if there is one.
pub fn clear(root: &Path) -> Result<(), StorageError> {
    durable::remove_file(&root.join(MARK))
}
