//! Who belongs to the cluster: its secret, the certificates made from it, and connections that prove them.
//!
//! **Promises**: whoever has the cluster's secret can prove to be one of its nodes or an operator, and nobody else can;
//! keys of certificates are made anew at every start and are never on a disk; a connection ends where it should, at the
//! node that is meant. No promise depends on a clock. With an operator's own authority both are the operator's to keep.
//!
//! **Must not know** what nodes say to each other.
//!
//! See `node/docs/decisions/0018-one-secret.md`.

mod bearer;
mod cause;
mod credentials;
mod dialer;
mod error;
mod invitation;
pub mod link;
mod live;
pub mod pem;
pub mod private;
mod seal;
mod secret;
pub mod signing;
mod token;
pub mod verify;
pub mod web;
pub mod x509;

pub use bearer::{ANY_NODE, Bearer};
pub use cause::Cause;
pub use credentials::Credentials;
pub use dialer::{Dialer, no_connection, refused_certificate, relay_origin, relay_target};
pub use error::{TokenError, TrustError};
pub use invitation::Invitation;
pub use live::LiveCredentials;
pub use seal::SealingKey;
pub use secret::{ClusterSecret, write_private};
pub use token::JoinToken;
pub use tokio_rustls::server::TlsStream;
