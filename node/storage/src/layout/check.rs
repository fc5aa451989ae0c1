//! Checks a data directory without locking or changing it.

use std::path::Path;

use metadata::ids::NodeId;
use rustix::fs::Access;

use super::{has_format, read_identity};
use crate::error::StorageError;
use crate::identity::Identity;

/// Checks that node `node_id` could open or create the directory.
///
/// # Errors
/// Fails if the path is not a writable directory, has another data format, or belongs to another node.
pub fn check(root: &Path, node_id: NodeId) -> Result<(), StorageError> {
    // Do not check for permission to create a missing directory, because systemd may create it for the service.
    let Some(existing) = root.ancestors().find(|path| path.exists()) else {
        return Ok(());
    };
    if !existing.is_dir() {
        let (path, why) = (
            existing.to_owned(),
            "the path is not a directory".to_owned(),
        );
        return Err(StorageError::Refused { path, why });
    }
    if existing != root {
        return Ok(());
    }
    let writable = rustix::fs::access(root, Access::WRITE_OK | Access::EXEC_OK);
    writable.map_err(|error| StorageError::io("write", root)(error.into()))?;
    super::permissions::require_access(root)?;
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
        "the data directory belongs to node {}, not {node_id}; check the configured node id and \
         data directory",
        identity.node_id
    );
    let path = root.to_owned();
    Err(StorageError::Refused { path, why })
}
