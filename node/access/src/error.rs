//! Errors from checking requests and from loading login sources.

use std::path::PathBuf;
use std::time::Duration;

use metadata::log::LogError;
use metadata::view::ViewError;
use oci::RepositoryName;

use crate::policy::Role;
use crate::scan_guard::GUARDED;
use crate::vault::VaultError;

/// An authentication or authorization failure.
#[derive(Debug, thiserror::Error)]
pub enum AccessError {
    /// The caller has not logged in.
    #[error("authentication required")]
    LoginRequired,
    /// The credentials are wrong. The reason is for the log: clients must not learn which accounts exist.
    #[error("{0}")]
    BadCredentials(String),
    /// The bearer token's scope does not cover the request. A token with a wider scope may succeed.
    #[error("the token's scope does not cover this request")]
    InsufficientScope,
    /// The caller lacks the required role on the repository.
    #[error("{principal} needs the role {role} on {repository}{}", if *is_guarded { GUARDED } else { "" })]
    Denied {
        /// The identity of the caller.
        principal: String,
        /// The lowest role that allows the request.
        role: Role,
        /// The repository that the caller tried to access.
        repository: RepositoryName,
        /// True if the caller's grant does not count, because the repository holds the scanner's database.
        is_guarded: bool,
    },
    /// Too many requests or failed logins.
    #[error("{reason}")]
    Throttled {
        /// A message that names the exceeded limit.
        reason: &'static str,
        /// How long the client should wait before it retries.
        retry_after: Duration,
    },
    /// A login source or the replicated state cannot be read. The string gives the cause, and is meant for the log.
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

impl From<LogError> for AccessError {
    fn from(error: LogError) -> AccessError {
        AccessError::Unavailable(error.to_string())
    }
}

impl From<VaultError> for AccessError {
    fn from(error: VaultError) -> AccessError {
        AccessError::Unavailable(error.to_string())
    }
}

/// An error from loading a configured login source, such as an htpasswd file.
#[derive(Debug, thiserror::Error)]
pub enum SourceError {
    /// A file cannot be read.
    #[error(transparent)]
    File(#[from] trust::TrustError),
    /// A file has the wrong content.
    #[error("{}: {message}", path.display())]
    Malformed {
        /// The path of the malformed file.
        path: PathBuf,
        /// A description of the problem.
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
