//! The HTTP error responses shared by `/v2/`, the REST API and the web UI, and conversions from service errors. The
//! crate also has response bodies that keep a request's context alive while they stream.
//!
//! This crate must not depend on routes or pages.

pub mod carried;
mod error;
mod fault;
pub mod headers;
pub mod scoped;
mod services;

pub use error::{Failure, HttpError, Refusal, request_id};
pub use fault::Fault;
