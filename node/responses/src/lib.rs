//! The error responses that `/v2/`, the REST API and the web UI share, and the mapping to them from the services' errors.
//!
//! This crate must not know routes or pages.

mod error;
mod fault;
pub mod headers;
mod services;

pub use error::{Failure, HttpError, request_id};
pub use fault::Fault;
