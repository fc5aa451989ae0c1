//! Copies content from and to other registries: the pull-through cache, sync rules, and the import of Docker's
//! registry's storage.
//!
//! Fetched content is verified against its digest and then stored like pushed content, so it is replicated, repaired
//! and garbage collected in the same way.
//!
//! This crate must not depend on HTTP servers, gRPC or Raft.

pub mod block;
pub mod cache;
mod copy;
mod distribution;
pub mod headers;
pub mod import;
mod listing;
mod remote;
mod rule_scope;
pub mod selection;
mod streams;
pub mod sync;
mod unreadable;

pub use remote::{Challenge, Connector, normalize_endpoint, normalize_upstream};
