//! The commit of the running binary.

use std::sync::OnceLock;

static COMMIT: OnceLock<&str> = OnceLock::new();

/// Called by `main`. As a constant here, it would recompile this crate after every commit.
pub fn set(commit: &'static str) {
    COMMIT.get_or_init(|| commit);
}

pub(crate) fn get() -> &'static str {
    COMMIT.get().unwrap_or(&"unknown")
}
