//! Checks a data directory without locking or changing it.

use std::path::Path;

use metadata::ids::NodeId;
use rustix::fs::Access;

use super::{has_format, read_identity};
use crate::error::StorageError;
use crate::identity::Identity;

/// Whether node `node_id` could open the directory, or create it.
///
/// # Errors
/// It is not writable, is of another format or node, or holds something else.
pub fn check(root: &Path, node_id: NodeId) -> Result<(), StorageError> {
    // Who may create a missing one is not known here: systemd does it for the service.
    let Some(existing) = root.ancestors().find(|path| path.exists()) else {
        return Ok(());
    };
    if !existing.is_dir() {
        let (path, why) = (existing.to_owned(), "it is not a directory".to_owned());
        return Err(StorageError::Refused { path, why });
    }
    if existing != root {
        return Ok(());
    }
    let writable = rustix::fs::access(root, Access::WRITE_OK | Access::EXEC_OK);
    writable.map_err(|error| StorageError::io("write", root)(error.into()))?;
    if has_format(root)? {
        check_owner(root, &read_identity(root)?, node_id)?;
    }
    Ok(())
}

pub(super) fn check_owner(
    root: &Path,
    identity: &Identity,
    node_id: NodeId,
) -> Result<(), StorageError> {
    if identity.node_id == node_id {
        return Ok(());
    }
    let why = format!(
        "it belongs to node {}, not {node_id}; check the configured node id and data directory",
        identity.node_id
    );
    let path = root.to_owned();
    Err(StorageError::Refused { path, why })
}
