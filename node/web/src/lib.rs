//! The REST API and the web UI. Both translate to the same services of `admin`, which authorize and decide.
//!
//! The server checks a request's origin and limits first, and identifies the [`Call`] before it is routed.
//!
//! This crate must not know listeners, `/v2/`, gRPC or Raft.

mod api;
mod call;
mod draft;
mod error;
mod routes;
mod ui;

pub use call::{Call, Server, WebServices};
pub use error::for_api;
pub use routes::{Routes, render};
pub use ui::static_file;
