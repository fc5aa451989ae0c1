//! The error type for fetching and storing content from other registries.

use std::time::Duration;

use metadata::log::LogError;
use metadata::resource::Invalid;
use metadata::view::ViewError;
use oci::ParseError;
use proto::mirror::Failure;
use proto::mirror::failure::Kind;
use registry::RegistryError;

/// An error from fetching or storing content. Messages never contain secrets or URL query strings.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MirrorError {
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

impl MirrorError {
    /// Returns true if the same request may succeed later.
    pub fn is_retryable(&self) -> bool {
        matches!(
            self,
            MirrorError::RateLimited(_) | MirrorError::Unavailable(_)
        )
    }

    pub(crate) fn unavailable(error: impl ToString) -> MirrorError {
        MirrorError::Unavailable(error.to_string())
    }
}

/// Converts a `NotFound` error into `Ok(None)`.
pub fn optional<T>(outcome: crate::Result<T>) -> crate::Result<Option<T>> {
    match outcome {
        Err(MirrorError::NotFound(_)) => Ok(None),
        outcome => outcome.map(Some),
    }
}

impl From<reqwest::Error> for MirrorError {
    fn from(error: reqwest::Error) -> MirrorError {
        // Report only the host, because the URL of a redirect may contain a signature.
        let host = error
            .url()
            .map_or("the remote registry", |url| url.authority());
        // Strip any `user:password@` from the host.
        let host = host.rsplit('@').next().unwrap_or_default().to_owned();
        let reason = match trust::Cause::behind(&error) {
            Some(cause) => cause.explain("pass its CA with --ca-file"),
            None if error.is_timeout() => "the request timed out".to_owned(),
            None => trust::web::describe(&error.without_url()),
        };
        MirrorError::Unavailable(format!("{host}: {reason}"))
    }
}

impl From<RegistryError> for MirrorError {
    fn from(error: RegistryError) -> MirrorError {
        use RegistryError as E;
        match error {
            E::RepositoryUnknown => MirrorError::NotFound("the repository".to_owned()),
            E::ManifestUnknown { reference } => {
                MirrorError::NotFound(format!("the manifest {reference}"))
            }
            E::BlobUnknown(digest) | E::BlobLost(digest) => {
                MirrorError::NotFound(format!("the blob {digest}"))
            }
            E::DigestInvalid
            | E::SizeInvalid { .. }
            | E::BlobTooLarge { .. }
            | E::ManifestInvalid(_)
            | E::ManifestTooLarge { .. }
            | E::ReferencesUnknown(_)
            | E::ReferenceSizeInvalid { .. } => MirrorError::Invalid(error.to_string()),
            E::Denied(reason) => MirrorError::Denied(reason),
            E::Internal(reason) => {
                tracing::error!(
                    reason,
                    "failed to read or write the local registry because of an internal error"
                );
                MirrorError::unavailable("internal error")
            }
            error => MirrorError::unavailable(error),
        }
    }
}

impl From<LogError> for MirrorError {
    fn from(error: LogError) -> MirrorError {
        RegistryError::Unavailable(error).into()
    }
}

impl From<ViewError> for MirrorError {
    fn from(error: ViewError) -> MirrorError {
        RegistryError::Internal(error.to_string()).into()
    }
}

impl From<ParseError> for MirrorError {
    fn from(error: ParseError) -> MirrorError {
        MirrorError::Invalid(error.to_string())
    }
}

impl From<Invalid> for MirrorError {
    fn from(error: Invalid) -> MirrorError {
        MirrorError::Invalid(error.0)
    }
}

impl From<MirrorError> for Failure {
    fn from(error: MirrorError) -> Failure {
        let (kind, message, wait) = match error {
            MirrorError::NotFound(what) => (Kind::NotFound, what, None),
            MirrorError::Denied(message) => (Kind::Denied, message, None),
            MirrorError::RateLimited(wait) => (Kind::RateLimited, String::new(), wait),
            MirrorError::Invalid(message) => (Kind::Invalid, message, None),
            MirrorError::Unavailable(message) => (Kind::Unavailable, message, None),
        };
        Failure {
            kind: kind.into(),
            message,
            retry_after_seconds: wait.unwrap_or_default().as_secs(),
        }
    }
}

impl From<Failure> for MirrorError {
    fn from(failure: Failure) -> MirrorError {
        let wait =
            Some(Duration::from_secs(failure.retry_after_seconds)).filter(|wait| !wait.is_zero());
        match failure.kind() {
            Kind::NotFound => MirrorError::NotFound(failure.message),
            Kind::Denied => MirrorError::Denied(failure.message),
            Kind::RateLimited => MirrorError::RateLimited(wait),
            Kind::Invalid => MirrorError::Invalid(failure.message),
            Kind::Unavailable => MirrorError::Unavailable(failure.message),
        }
    }
}
