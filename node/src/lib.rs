//! One Argosy node.
//!
//! This crate is the only one that knows all layers. [`assemble`] constructs them from the configuration, bottom up, and puts
//! the servers ([`http`], [`grpc`]) on top. [`host`], [`membership`], [`health`] and `recovery` are what a node does for
//! itself, and `offline` has the commands for a stopped node. A node that cannot keep its promises does not start, and
//! stopping loses nothing acknowledged. This crate must not decide anything that a registry decides.

pub mod assemble;
pub mod commit;
pub mod grpc;
pub mod health;
pub mod host;
pub mod membership;
mod metrics;
mod offline;
pub mod otlp;
mod recovery;
mod startup_error;

pub use ::config;
pub use assemble::{enroll, preflight};
pub use node_http as http;
pub use node_http::telemetry;
pub use offline::{fsck, recover, salvage, setup};
