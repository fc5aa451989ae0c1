//! The error responses that `/v2/`, the REST API and the web UI share, and the mapping to them from the services' errors.
//! Also the bodies that keep a request's scope alive.
//!
//! This crate must not know routes or pages.

pub mod carried;
mod error;
mod fault;
pub mod headers;
pub mod scoped;
mod services;

pub use error::{Failure, HttpError, request_id};
pub use fault::Fault;
