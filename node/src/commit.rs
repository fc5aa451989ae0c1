//! The Git commit from which the running binary was built.

use std::sync::OnceLock;

static COMMIT: OnceLock<&str> = OnceLock::new();

/// Sets the commit hash at startup. `main` passes it in, because a constant in this crate would force a recompile after
/// every commit.
pub fn set(commit: &'static str) {
    COMMIT.get_or_init(|| commit);
}

pub(crate) fn get() -> &'static str {
    COMMIT.get().unwrap_or(&"unknown")
}
