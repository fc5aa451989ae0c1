//! The data directory of a node whose ID the cluster assigns.

use std::path::Path;

use metadata::ids::NodeId;

use super::{
    BLOBS, DataDir, FORMAT_FILE, KEPT, LOCAL, RAFT, SNAPSHOTS, STATE, UPLOADS, has_format, lock,
    read_identity,
};
use crate::durable;
use crate::error::StorageError;
use crate::identity::Identity;

/// The directories that an empty data directory may contain, since they may be mounts.
pub const SUBDIRECTORIES: [&str; 5] = [RAFT, STATE, BLOBS, LOCAL, SNAPSHOTS];

/// The node found all listed members empty, and bootstraps the cluster with them.
const FOUNDER: &str = "founder";
/// The cluster needs nothing of this directory. Removed last, so that a crash does not leave half of it.
const DISCARD: &str = "discard";
/// Autopilot has removed the node, which waits for a new ID.
const REMOVED: &str = "removed";
/// It has one, and its blob store does not know yet that the blobs are from before.
const RETURNED: &str = "returned";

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

/// Makes the next start ask for a new node ID. Nothing is erased until it has one.
pub fn mark_removed(root: &Path) -> Result<(), StorageError> {
    durable::write_file(&root.join(REMOVED), b"")
}

/// From [`mark_removed`] until [`renew`] has finished.
pub fn is_removed(root: &Path) -> bool {
    root.join(REMOVED).exists()
}

/// Gives a marked directory to `node`, with its blobs and without its log, vote and state. It may be repeated after a crash.
pub fn renew(root: &Path, node: NodeId) -> Result<(), StorageError> {
    let _lock = lock(root)?;
    durable::remove_file(&root.join(FORMAT_FILE))?;
    empty(root, &[RAFT, STATE, SNAPSHOTS, UPLOADS])?;
    for name in KEPT {
        durable::create_dir(&root.join(name))?;
    }
    durable::remove_file(&root.join(FOUNDER))?;
    durable::write_file(&root.join(RETURNED), b"")?;
    // The index of the blobs is bound to the disk ID.
    let mut identity = Identity::new(node);
    if let Some(old) = Identity::load(&root.join(BLOBS))? {
        identity.disk_id = old.disk_id;
    }
    super::finish_creating(root, &identity)?;
    durable::remove_file(&root.join(REMOVED))
}

/// From [`renew`] until [`forget_return`].
pub fn has_returned(root: &Path) -> bool {
    root.join(RETURNED).exists()
}

/// Once the blob store has taken note.
pub fn forget_return(root: &Path) -> Result<(), StorageError> {
    durable::remove_file(&root.join(RETURNED))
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
        mark_discarded(root).unwrap();
        finish_discarding(root).unwrap_err();
        drop(open);
        finish_discarding(root).unwrap();
        create(root, NodeId(5), false).unwrap();
        assert_eq!(owner(root).unwrap(), Some((NodeId(5), false)));
        assert!(!is_founder(root) && root.join("notes").exists());
    }
}
