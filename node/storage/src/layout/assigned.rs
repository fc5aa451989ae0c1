//! Manages the data directory of a node that gets its node ID from the cluster.

use std::path::Path;

use metadata::ids::NodeId;

use super::{
    BLOBS, DataDir, FORMAT_FILE, KEPT, LOCAL, RAFT, SNAPSHOTS, STATE, UPLOADS, has_format, lock,
    read_identity,
};
use crate::durable;
use crate::error::StorageError;
use crate::identity::Identity;

/// The subdirectories that may exist in an otherwise empty data directory, because they can be mount points.
pub const SUBDIRECTORIES: [&str; 5] = [RAFT, STATE, BLOBS, LOCAL, SNAPSHOTS];

/// The marker file of a founding node. A founding node has found that all listed members are empty, and bootstraps the
/// cluster together with those members.
const FOUNDER: &str = "founder";
/// The marker file of a directory that is to be emptied, because the cluster no longer needs its data. The marker is
/// removed last, so that the cleanup resumes after a crash.
const DISCARD: &str = "discard";
/// The marker file of a node that autopilot has removed, and that is waiting for a new node ID.
const REMOVED: &str = "removed";
/// The marker file of a removed node that has received a new ID. The marker stays until the blob store has recorded
/// that the existing blobs were stored under the old ID.
const RETURNED: &str = "returned";

/// Returns the ID of the node that owns the directory, and whether that node has joined a cluster. Returns `None` if
/// the directory is not initialised.
pub fn owner(root: &Path) -> Result<Option<(NodeId, bool)>, StorageError> {
    let identity = has_format(root)?.then(|| read_identity(root)).transpose()?;
    Ok(identity.map(|identity| (identity.node_id, identity.cluster_id.is_some())))
}

/// Fails if the directory contains data, for example because it has lost only its format file.
pub fn require_empty(root: &Path) -> Result<(), StorageError> {
    for path in KEPT
        .map(|name| root.join(name))
        .into_iter()
        .filter(|path| path.is_dir())
    {
        if let Some(found) = super::unexpected_entry(&path)? {
            let why =
                format!("an empty data directory is required, but this directory contains {found}");
            return Err(StorageError::Refused { path, why });
        }
    }
    Ok(())
}

/// Initialises an empty data directory for `node`.
pub fn create(root: &Path, node: NodeId, is_founder: bool) -> Result<(), StorageError> {
    durable::create_dir(root)?;
    if is_founder {
        durable::write_file(&root.join(FOUNDER), b"")?;
    } else {
        durable::remove_file(&root.join(FOUNDER))?;
    }
    DataDir::open(root, node).map(drop)
}

/// Returns true if [`create`] initialised the directory for a node that bootstraps the cluster.
pub fn is_founder(root: &Path) -> bool {
    root.join(FOUNDER).exists()
}

/// Makes the node request a new node ID at its next start. No data is erased until it has received the ID.
pub fn mark_removed(root: &Path) -> Result<(), StorageError> {
    durable::write_file(&root.join(REMOVED), b"")
}

/// Returns true if [`mark_removed`] was called and [`renew`] has not finished yet.
pub fn is_removed(root: &Path) -> bool {
    root.join(REMOVED).exists()
}

/// Assigns the directory of a removed node to the new ID `node`. It keeps the blobs, and erases the log, the vote and
/// the state. It is safe to repeat after a crash.
pub fn renew(root: &Path, node: NodeId) -> Result<(), StorageError> {
    let _lock = lock(root)?;
    durable::remove_file(&root.join(FORMAT_FILE))?;
    empty(root, &[RAFT, STATE, SNAPSHOTS, UPLOADS])?;
    for name in KEPT {
        durable::create_dir(&root.join(name))?;
    }
    durable::remove_file(&root.join(FOUNDER))?;
    durable::write_file(&root.join(RETURNED), b"")?;
    // Keep the old disk ID, because the blob index is bound to it.
    let mut identity = Identity::new(node);
    if let Some(old) = Identity::load(&root.join(BLOBS))? {
        identity.disk_id = old.disk_id;
    }
    super::finish_creating(root, &identity)?;
    durable::remove_file(&root.join(REMOVED))
}

/// Returns true if [`renew`] has given the directory a new node ID and [`forget_return`] has not been called since.
pub fn has_returned(root: &Path) -> bool {
    root.join(RETURNED).exists()
}

/// Removes the marker that [`renew`] left. Call this once the blob store has recorded that the existing blobs were
/// stored under the old node ID.
pub fn forget_return(root: &Path) -> Result<(), StorageError> {
    durable::remove_file(&root.join(RETURNED))
}

/// Empties the directory if an earlier release has left the marker `discard` in it.
pub fn finish_discarding(root: &Path) -> Result<(), StorageError> {
    if !root.join(DISCARD).exists() {
        return Ok(());
    }
    discard(root)
}

/// Empties a data directory that is not in use. The subdirectories themselves are kept, since they may be mount points.
pub fn discard(root: &Path) -> Result<(), StorageError> {
    let _lock = lock(root)?;
    durable::remove_file(&root.join(FORMAT_FILE))?;
    empty(root, &SUBDIRECTORIES)?;
    super::fence::lift(root)?;
    durable::remove_file(&root.join(DISCARD))
}

fn empty(root: &Path, names: &[&str]) -> Result<(), StorageError> {
    for directory in names
        .iter()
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
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_removed_node_keeps_everything_until_it_is_renewed_and_then_its_blobs() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        create(root, NodeId(2), true).unwrap();
        let old = DataDir::open(root, NodeId(2)).unwrap();
        old.bind_cluster("cluster").unwrap();
        let files = [
            "raft/log",
            "state/current",
            "blobs/uploads/half",
            "blobs/layer",
            "local/index",
        ]
        .map(|name| root.join(name));
        files
            .iter()
            .for_each(|file| std::fs::write(file, "").unwrap());
        mark_removed(root).unwrap();
        finish_discarding(root).unwrap();
        renew(root, NodeId(5)).unwrap_err();
        assert!(is_removed(root) && files.iter().all(|file| file.exists()));

        let old_disk = old.disk_id();
        drop(old);
        renew(root, NodeId(5)).unwrap();
        assert_eq!(
            files.map(|file| file.exists()),
            [false, false, false, true, true]
        );
        assert_eq!(owner(root).unwrap(), Some((NodeId(5), false)));
        assert!(has_returned(root) && !is_removed(root) && !is_founder(root));
        assert_eq!(DataDir::open(root, NodeId(5)).unwrap().disk_id(), old_disk);
    }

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
        durable::write_file(&root.join(DISCARD), b"").unwrap();
        finish_discarding(root).unwrap_err();
        drop(open);
        finish_discarding(root).unwrap();
        create(root, NodeId(5), false).unwrap();
        assert_eq!(owner(root).unwrap(), Some((NodeId(5), false)));
        assert!(!is_founder(root) && root.join("notes").exists());
    }
}
