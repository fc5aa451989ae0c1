//! TLS for registry clients. Certificates come from files, ACME or the cluster's own CA, and can be replaced while the
//! node runs.
//!
//! The `trust` crate handles connections between nodes. This crate must not depend on the HTTP server.

mod acme;
mod acme_client;
mod authority;
mod challenge;
mod error;
mod options;
mod renewal;
mod server;

pub use authority::Authority;
pub use error::TlsError;
pub use options::{AcmeOptions, CertificateSource, ChallengeType, TlsOptions};
pub use server::{Accepted, Tls};
