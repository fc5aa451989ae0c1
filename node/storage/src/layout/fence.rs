//! Marks a data directory whose node must not serve, although it may hold the only copy of acknowledged writes.

use std::path::{Path, PathBuf};

use crate::durable;
use crate::error::StorageError;

/// The file that holds the reason. An operator deletes it to lift the fence.
pub fn path(root: &Path) -> PathBuf {
    root.join("fenced")
}

/// Fences the directory, durably.
pub fn set(root: &Path, reason: &str) -> Result<(), StorageError> {
    durable::write_file(&path(root), format!("{reason}\n").as_bytes())
}

/// `None` unless the directory is fenced.
pub fn reason(root: &Path) -> Result<Option<String>, StorageError> {
    let text = durable::read_file(&path(root))?;
    Ok(text.map(|text| format!("{:.500}", String::from_utf8_lossy(&text).trim())))
}

/// Does nothing if there is no fence.
pub fn lift(root: &Path) -> Result<(), StorageError> {
    durable::remove_file(&path(root))
}
