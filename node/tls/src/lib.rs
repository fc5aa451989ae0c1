//! TLS for clients: certificates from files, ACME or the cluster's CA, replaced while the node runs.
//!
//! Connections between nodes are the `trust` crate's. This crate must not know HTTP.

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
