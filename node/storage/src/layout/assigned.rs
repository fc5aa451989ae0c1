//! The data directory of a node whose ID the cluster assigns.

use std::path::Path;

use metadata::ids::NodeId;

use super::{DataDir, FORMAT_FILE, KEPT, SNAPSHOTS, has_format, lock, read_identity};
use crate::durable;
use crate::error::StorageError;

/// The node found all listed members empty, and bootstraps the cluster with them.
const FOUNDER: &str = "founder";
/// The cluster needs nothing of this directory. Removed last, so that a crash does not leave half of it.
const DISCARD: &str = "discard";

/// Its node, and whether that has joined a cluster; `None` if the directory is empty.
pub fn owner(root: &Path) -> Result<Option<(NodeId, bool)>, StorageError> {
    let identity = has_format(root)?.then(|| read_identity(root)).transpose()?;
    Ok(identity.map(|identity| (identity.node_id, identity.cluster_id.is_some())))
}

/// Refuses a directory with data, such as one that has only lost its format file.
pub fn require_empty(root: &Path) -> Result<(), StorageError> {
    for path in KEPT
        .map(|name| root.join(name))
        .into_iter()
        .filter(|path| path.is_dir())
    {
        if let Some(found) = super::unexpected_entry(&path)? {
            let why = format!("it holds {found}, so this is not an empty data directory");
            return Err(StorageError::Refused { path, why });
        }
    }
    Ok(())
}

/// Gives an empty directory to `node`.
pub fn create(root: &Path, node: NodeId, is_founder: bool) -> Result<(), StorageError> {
    durable::create_dir(root)?;
    if is_founder {
        durable::write_file(&root.join(FOUNDER), b"")?;
    } else {
        durable::remove_file(&root.join(FOUNDER))?;
    }
    DataDir::open(root, node).map(drop)
}

/// As given to [`create`].
pub fn is_founder(root: &Path) -> bool {
    root.join(FOUNDER).exists()
}

/// Makes [`finish_discarding`] empty the directory.
pub fn mark_discarded(root: &Path) -> Result<(), StorageError> {
    durable::write_file(&root.join(DISCARD), b"")
}

/// Empties the directory if it is marked.
pub fn finish_discarding(root: &Path) -> Result<(), StorageError> {
    if !root.join(DISCARD).exists() {
        return Ok(());
    }
    discard(root)
}

/// Empties a directory that is not in use. Its subdirectories stay, since they may be mounts.
pub fn discard(root: &Path) -> Result<(), StorageError> {
    let _lock = lock(root)?;
    durable::remove_file(&root.join(FORMAT_FILE))?;
    for directory in KEPT
        .iter()
        .chain(&[SNAPSHOTS])
        .map(|name| root.join(name))
        .filter(|path| path.is_dir())
    {
        for entry in std::fs::read_dir(&directory).map_err(StorageError::io("list", &directory))? {
            let path = entry.map_err(StorageError::io("list", &directory))?.path();
            if !path.is_dir() {
                durable::remove_file(&path)?;
            } else if !path.ends_with("lost+found") {
                durable::remove_dir_all(&path)?;
            }
        }
    }
    durable::remove_file(&root.join(DISCARD))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_marked_directory_that_is_not_in_use_is_emptied() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        create(root, NodeId(2), true).unwrap();
        std::fs::create_dir_all(root.join("blobs/sha256/00")).unwrap();
        std::fs::write(root.join("notes"), "not ours").unwrap();
        finish_discarding(root).unwrap();
        require_empty(root).unwrap_err();

        let open = DataDir::open(root, NodeId(2)).unwrap();
        mark_discarded(root).unwrap();
        finish_discarding(root).unwrap_err();
        drop(open);
        finish_discarding(root).unwrap();
        create(root, NodeId(5), false).unwrap();
        assert_eq!(owner(root).unwrap(), Some((NodeId(5), false)));
        assert!(!is_founder(root) && root.join("notes").exists());
    }
}
