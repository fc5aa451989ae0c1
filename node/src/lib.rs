//! One Argosy node.
//!
//! This crate is the only one that knows all floors: it reads the configuration, constructs the floors bottom up
//! ([`assemble`]) and puts the fronts (`http`, `grpc`) on top. It promises that a node which cannot keep its
//! promises does not start, and that stopping loses nothing acknowledged. It must not decide anything a registry
//! decides: fronts translate.

pub mod assemble;
mod backups;
mod certificates;
mod checks;
pub mod commit;
pub mod credentials;
mod descriptors;
mod disks;
pub mod enroll;
mod fenced;
mod floors;
mod fronts;
pub mod fsck;
pub mod grpc;
pub mod hangup;
pub mod host;
mod journal;
pub mod kubernetes;
mod local_socket;
mod membership;
mod metrics;
pub mod otlp;
pub mod preflight;
mod probes;
pub mod readiness;
pub mod recover;
pub mod remedy;
mod remotes;
mod rollback;
pub mod salvage;
mod search;
mod security;
mod seeds;
pub mod setup;
mod startup_error;
mod stores;
mod takeover;
pub mod telemetry;
mod volume;

pub use ::config;
pub use node_http as http;
