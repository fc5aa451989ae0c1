//! Keeps copies of a cluster elsewhere, and starts a node from them or from another registry's storage.

pub(crate) mod backups;
pub(crate) mod journal;
pub(crate) mod rollback;
pub(crate) mod takeover;
