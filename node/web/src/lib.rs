//! The REST API and the web UI. Both call the same services in the `admin` crate, which check permissions and implement
//! the operations.
//!
//! Before a request is routed here, the HTTP server checks its origin and limits, and identifies the caller (see
//! [`Call`]).
//!
//! This crate must not depend on listeners, `/v2/`, gRPC or Raft.

mod api;
mod call;
mod draft;
mod error;
mod names;
mod routes;
mod ui;

pub use call::{Call, Server, WebServices};
pub use error::for_api;
pub use routes::{Routes, render};
pub use ui::static_file;
