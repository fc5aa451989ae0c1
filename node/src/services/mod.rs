//! A node's supporting services: credentials, cluster membership, health checks and scheduled backups.

pub(crate) mod backups;
pub(crate) mod certificates;
pub(crate) mod checks;
pub mod credentials;
pub(crate) mod descriptors;
pub(crate) mod disks;
pub mod hangup;
pub(crate) mod journal;
pub mod kubernetes;
pub(crate) mod local_socket;
pub(crate) mod membership;
pub mod readiness;
pub mod remedy;
pub(crate) mod rollback;
pub mod sandbox;
pub(crate) mod search;
pub(crate) mod seeds;
pub(crate) mod takeover;
pub(crate) mod volume;
