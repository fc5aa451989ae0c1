//! Implements `argosy accept-copy`, which allows a node to start from a copy of its data directory.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use metadata::ids::NodeId;

use super::{FORMAT_FILE, RAFT, inspect, lock_existing, rollback};
use crate::durable;
use crate::error::StorageError;
use crate::place::{Place, Placed};

/// The file that marks an accepted copy until a node has started from it.
pub(super) const NEW_COPY: &str = "new-copy";

/// Returns true if the directory is an accepted copy, and [`forget_new_copy`] has not been called since.
pub fn is_new_copy(root: &Path) -> bool {
    root.join(NEW_COPY).exists()
}

/// Removes the mark of an accepted copy. Call it once the node has saved that it must compare its blobs.
pub fn forget_new_copy(root: &Path) -> Result<(), StorageError> {
    durable::remove_file(&root.join(NEW_COPY))
}

/// Accepts a copy of a data directory in place of the original, and returns its node ID. The caller guarantees that the
/// original has not run since the copy was made, and will never run again.
///
/// # Errors
/// `StorageError::Refused` if the original still exists, if a process is using the copy, or if the copy is not a
/// complete data directory.
pub fn accept_copy(root: &Path) -> Result<NodeId, StorageError> {
    accept(root, true)
}

/// Like [`accept_copy`], for a copy that may lack the original's latest changes.
pub fn accept_older_copy(root: &Path) -> Result<NodeId, StorageError> {
    accept(root, false)
}

fn accept(root: &Path, is_current: bool) -> Result<NodeId, StorageError> {
    let _lock = lock_existing(root)?;
    let identity = inspect(root)?;
    let raft = root.join(RAFT);
    if let Ok(Placed::Copy(original)) = Place::look(&raft)
        && !is_same_file(&original, root)
        && inspect(&original).is_ok_and(|other| other.disk_id == identity.disk_id)
    {
        let why = format!(
            "the original data directory still exists at {}, and must never be used again once \
             the copy is accepted. First remove the original, or just the file {}",
            original.display(),
            original.join(FORMAT_FILE).display()
        );
        return Err(StorageError::Refused {
            path: root.to_path_buf(),
            why,
        });
    }
    if is_current {
        rollback::clear(root)?;
    } else {
        rollback::mark(root)?;
    }
    durable::write_file(&root.join(NEW_COPY), b"")?;
    Place::save(&raft, root)?;
    Ok(identity.node_id)
}

fn is_same_file(one: &Path, other: &Path) -> bool {
    let key = |path: &Path| {
        let metadata = std::fs::metadata(path).ok()?;
        Some((metadata.dev(), metadata.ino()))
    };
    key(one).is_some() && key(one) == key(other)
}
