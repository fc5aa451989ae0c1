//! Fences a data directory: its node must not serve requests, but the data is kept, because it may be the only copy of
//! acknowledged writes.

use std::path::{Path, PathBuf};

use crate::durable;
use crate::error::StorageError;

/// Returns the path of the file that says why the directory is fenced. An operator deletes this file to lift the fence.
pub fn path(root: &Path) -> PathBuf {
    root.join("fenced")
}

/// Fences the directory, durably.
pub fn set(root: &Path, reason: &str) -> Result<(), StorageError> {
    durable::write_file(&path(root), format!("{reason}\n").as_bytes())
}

/// Returns the reason why the directory is fenced, or `None` if it is not.
pub fn reason(root: &Path) -> Result<Option<String>, StorageError> {
    let text = durable::read_file(&path(root))?;
    Ok(text.map(|text| format!("{:.500}", String::from_utf8_lossy(&text).trim())))
}

/// Removes the fence, if there is one.
pub fn lift(root: &Path) -> Result<(), StorageError> {
    durable::remove_file(&path(root))
}
