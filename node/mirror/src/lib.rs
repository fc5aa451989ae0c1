//! Content of other registries: the pull-through cache, sync rules, and the import of Docker's registry's storage.
//!
//! What comes from outside is checked against its digest and then stored like a push, so it is replicated, repaired and
//! collected like one.
//!
//! This crate must not know HTTP servers, gRPC or Raft.

mod age;
mod assumed;
pub mod cache;
mod copy;
mod distribution;
mod error;
pub mod import;
mod local;
mod remote;
mod rule_scope;
pub mod selection;
mod store;
pub mod sync;

pub use age::{TAG_TIME_HEADER, known_age, last_change};
pub use assumed::Assumed;
pub use error::{MirrorError, optional};
pub use local::Local;
pub use remote::{Challenge, Connector, normalize_endpoint};
pub use store::{ByteStream, Destination, Document, Source};

/// The outcome of an operation.
pub type Result<T> = std::result::Result<T, MirrorError>;
