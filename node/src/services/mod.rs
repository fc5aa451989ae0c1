//! A node's supporting services: credentials, cluster membership, health checks and scheduled backups.

pub(crate) mod address;
pub(crate) mod backups;
pub(crate) mod balancing;
pub(crate) mod certificates;
pub(crate) mod checks;
pub mod credentials;
pub(crate) mod descriptors;
pub(crate) mod disks;
pub(crate) mod handover;
pub mod hangup;
pub(crate) mod journal;
pub mod kubernetes;
pub(crate) mod local_socket;
pub(crate) mod membership;
pub(crate) mod monitor;
pub mod readiness;
pub(crate) mod refill;
pub mod remedy;
pub(crate) mod rollback;
pub mod sandbox;
pub(crate) mod search;
pub(crate) mod seeds;
pub(crate) mod stop_check;
pub(crate) mod succession;
pub(crate) mod takeover;
pub(crate) mod volume;
