//! Marks a data directory that may have gone back in time, until its node has found out or has paused what could do harm.

use std::path::Path;

use crate::durable;
use crate::error::StorageError;

const MARK: &str = "accepted-copy";

pub(super) fn mark(root: &Path) -> Result<(), StorageError> {
    durable::write_file(&root.join(MARK), b"")
}

/// From [`super::accept_older_copy`] until [`clear`].
pub fn is_marked(root: &Path) -> bool {
    root.join(MARK).exists()
}

/// Does nothing if there is no mark.
pub fn clear(root: &Path) -> Result<(), StorageError> {
    durable::remove_file(&root.join(MARK))
}
