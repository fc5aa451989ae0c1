//! The error type for reading and storing content, in this registry or another.

use std::time::Duration;

use crate::RegistryError;
use metadata::log::LogError;
use metadata::resource::Invalid;
use metadata::view::ViewError;
use oci::ParseError;
use proto::mirror::Failure;
use proto::mirror::failure::Kind;

/// An error from fetching or storing content. Messages never contain secrets or URL query strings.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ContentError {
    /// The requested content does not exist at the source.
    #[error("{0} does not exist")]
    NotFound(String),
    /// The request was refused because of its credentials or a policy.
    #[error("{0}")]
    Denied(String),
    /// The remote registry responded with 429. Holds the `Retry-After` delay, if one was sent.
    #[error("the remote registry's rate limit is reached")]
    RateLimited(Option<Duration>),
    /// The content or the request is invalid or unacceptable.
    #[error("{0}")]
    Invalid(String),
    /// A temporary failure, after which a retry may succeed.
    #[error("{0}")]
    Unavailable(String),
}

impl ContentError {
    /// Returns true if the same request may succeed later.
    pub fn is_retryable(&self) -> bool {
        matches!(
            self,
            ContentError::RateLimited(_) | ContentError::Unavailable(_)
        )
    }

    /// Returns a temporary failure with the text of `error`.
    pub fn unavailable(error: impl ToString) -> ContentError {
        ContentError::Unavailable(error.to_string())
    }
}

/// Converts a `NotFound` error into `Ok(None)`.
pub fn optional<T>(outcome: super::Result<T>) -> super::Result<Option<T>> {
    match outcome {
        Err(ContentError::NotFound(_)) => Ok(None),
        outcome => outcome.map(Some),
    }
}

impl From<RegistryError> for ContentError {
    fn from(error: RegistryError) -> ContentError {
        use RegistryError as E;
        match error {
            E::RepositoryUnknown => ContentError::NotFound("the repository".to_owned()),
            E::ManifestUnknown { reference } => {
                ContentError::NotFound(format!("the manifest {reference}"))
            }
            E::BlobUnknown(digest) | E::BlobLost(digest) => {
                ContentError::NotFound(format!("the blob {digest}"))
            }
            E::DigestInvalid
            | E::SizeInvalid { .. }
            | E::BlobTooLarge { .. }
            | E::ManifestInvalid(_)
            | E::ManifestTooLarge { .. }
            | E::ReferencesUnknown(_)
            | E::ReferenceSizeInvalid { .. } => ContentError::Invalid(error.to_string()),
            E::Denied(reason) => ContentError::Denied(reason),
            E::Internal(reason) => {
                tracing::error!(
                    reason,
                    "failed to read or write the local registry because of an internal error"
                );
                ContentError::unavailable("internal error")
            }
            error => ContentError::unavailable(error),
        }
    }
}

impl From<LogError> for ContentError {
    fn from(error: LogError) -> ContentError {
        RegistryError::Unavailable(error).into()
    }
}

impl From<ViewError> for ContentError {
    fn from(error: ViewError) -> ContentError {
        RegistryError::Internal(error.to_string()).into()
    }
}

impl From<ParseError> for ContentError {
    fn from(error: ParseError) -> ContentError {
        ContentError::Invalid(error.to_string())
    }
}

impl From<Invalid> for ContentError {
    fn from(error: Invalid) -> ContentError {
        ContentError::Invalid(error.0)
    }
}

impl From<ContentError> for Failure {
    fn from(error: ContentError) -> Failure {
        let (kind, message, wait) = match error {
            ContentError::NotFound(what) => (Kind::NotFound, what, None),
            ContentError::Denied(message) => (Kind::Denied, message, None),
            ContentError::RateLimited(wait) => (Kind::RateLimited, String::new(), wait),
            ContentError::Invalid(message) => (Kind::Invalid, message, None),
            ContentError::Unavailable(message) => (Kind::Unavailable, message, None),
        };
        Failure {
            kind: kind.into(),
            message,
            retry_after_seconds: wait.unwrap_or_default().as_secs(),
        }
    }
}

impl From<Failure> for ContentError {
    fn from(failure: Failure) -> ContentError {
        let wait =
            Some(Duration::from_secs(failure.retry_after_seconds)).filter(|wait| !wait.is_zero());
        match failure.kind() {
            Kind::NotFound => ContentError::NotFound(failure.message),
            Kind::Denied => ContentError::Denied(failure.message),
            Kind::RateLimited => ContentError::RateLimited(wait),
            Kind::Invalid => ContentError::Invalid(failure.message),
            Kind::Unavailable => ContentError::Unavailable(failure.message),
        }
    }
}
