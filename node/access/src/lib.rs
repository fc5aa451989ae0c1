//! Authentication and authorization: who a caller is, and what they may do.
//!
//! [`Access::authenticate`] turns [`Credentials`] into a [`Session`], which authorizes requests. Both read this node's
//! copy of the replicated state, so the caller must first make sure that the copy is recent enough. If a login source
//! fails, the login fails too.
//!
//! This crate must not depend on HTTP servers, gRPC, Raft or the registry. See `deploy/docs/security.md`.

mod authenticate;
mod basic;
mod bearer;
mod binding;
mod browser;
mod cache;
mod claim;
mod credentials;
mod download;
mod error;
mod files;
pub mod htpasswd;
mod jwt;
pub mod kinds;
mod ldap;
mod limit;
mod login;
mod oidc;
mod options;
mod password;
mod permissions;
pub mod personal;
mod policy;
mod recheck;
mod resume;
mod scan_guard;
mod scope;
mod session;
mod sign_on;
mod sources;
mod sso;
mod subject;
mod throttle;
mod token_server;
mod token_uses;
pub mod vault;

pub use authenticate::{Access, Mode};
pub use bearer::IssuedToken;
pub use browser::SESSION_PREFIX;
pub use credentials::Credentials;
pub use error::{AccessError, SourceError};
pub use files::FileContents;
pub use limit::TokenLimit;
pub use options::{AccessOptions, LdapOptions, LoginSource, SsoOptions, TokenServerOptions};
pub use password::MIN_LENGTH as PASSWORD_MIN_LENGTH;
pub use policy::{AUDITOR, Permissions, Role, Rule};
pub use scan_guard::GUARDED;
pub use scope::Scope;
pub use session::{Person, Session};
pub use sso::SsoAttempt;
pub use subject::{Name, Subject};
