//! Why a request is refused, or a login source cannot be loaded.

use std::path::PathBuf;
use std::time::Duration;

use metadata::view::ViewError;
use oci::RepositoryName;

use crate::policy::Role;
use crate::vault::VaultError;

/// Why a request is refused.
#[derive(Debug, thiserror::Error)]
pub enum AccessError {
    /// The caller has not logged in.
    #[error("authentication required")]
    LoginRequired,
    /// The credentials are wrong. The reason is for the log: clients must not learn which accounts exist.
    #[error("{0}")]
    BadCredentials(String),
    /// The caller may do it, but not with this bearer token.
    #[error("the token's scope does not cover this request")]
    InsufficientScope,
    /// No grant allows it.
    #[error("{principal} needs the role {role} on {repository}")]
    Denied {
        /// Who asked.
        principal: String,
        /// The least role that would do.
        role: Role,
        /// Where.
        repository: RepositoryName,
    },
    /// Too many requests or failed logins.
    #[error("{reason}")]
    Throttled {
        /// Which limit.
        reason: &'static str,
        /// When to retry.
        retry_after: Duration,
    },
    /// A login source or the state cannot be read. The text is for the log.
    #[error("{0}")]
    Unavailable(String),
}

impl AccessError {
    pub(crate) fn bad(reason: impl ToString) -> AccessError {
        AccessError::BadCredentials(reason.to_string())
    }
}

impl From<ViewError> for AccessError {
    fn from(error: ViewError) -> AccessError {
        AccessError::Unavailable(error.to_string())
    }
}

impl From<VaultError> for AccessError {
    fn from(error: VaultError) -> AccessError {
        AccessError::Unavailable(error.to_string())
    }
}

/// Why a configured login source is unusable.
#[derive(Debug, thiserror::Error)]
pub enum SourceError {
    /// A file cannot be read.
    #[error(transparent)]
    File(#[from] trust::TrustError),
    /// A file has the wrong content.
    #[error("{}: {message}", path.display())]
    Malformed {
        /// Which file.
        path: PathBuf,
        /// What is wrong.
        message: String,
    },
    /// A TLS client cannot be set up.
    #[error("failed to set up TLS for a login source: {0}")]
    Tls(String),
}

impl SourceError {
    pub(crate) fn malformed(path: &std::path::Path, message: impl ToString) -> SourceError {
        SourceError::Malformed {
            path: path.to_owned(),
            message: message.to_string(),
        }
    }
}
