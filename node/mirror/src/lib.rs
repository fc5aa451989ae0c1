//! Copies content from and to other registries: the pull-through cache, sync rules, and the import of Docker's
//! registry's storage.
//!
//! Fetched content is verified against its digest and then stored like pushed content, so it is replicated, repaired
//! and garbage collected in the same way.
//!
//! This crate must not depend on HTTP servers, gRPC or Raft.

mod age;
mod assumed;
pub mod block;
pub mod cache;
mod copy;
mod distribution;
mod error;
pub mod headers;
pub mod import;
mod listing;
mod local;
mod remote;
mod rule_scope;
pub mod selection;
mod store;
pub mod sync;
mod unreadable;

pub use age::{TAG_TIME_HEADER, dated, known_age, last_change};
pub use assumed::Assumed;
pub use error::{MirrorError, optional};
pub use local::Local;
pub use remote::{Challenge, Connector, normalize_endpoint, normalize_upstream};
pub use store::{ByteStream, Destination, Document, Source};

/// A result whose error type is [`MirrorError`].
pub type Result<T> = std::result::Result<T, MirrorError>;
