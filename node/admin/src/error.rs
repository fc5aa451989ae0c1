//! The errors of administrative operations. The gRPC and HTTP handlers map them to status codes.

use access::AccessError;
use access::vault::VaultError;
use airgap::FormatError;
use metadata::log::LogError;
use metadata::resource::Invalid;
use metadata::response::Rejection;
use metadata::view::ViewError;
use oci::ParseError;
use registry::RegistryError;
use registry::gc::GcError;

/// An error from an administrative operation.
#[derive(Debug, thiserror::Error)]
pub enum AdminError {
    /// The principal is not an administrator.
    #[error("{0} needs the role admin on *")]
    Denied(String),
    /// The principal lacks a role on a repository, or may not do this with these credentials.
    #[error("{0}")]
    Forbidden(String),
    /// The caller has exceeded a rate limit.
    #[error("{0}")]
    Throttled(AccessError),
    /// The caller has not logged in.
    #[error("authentication required")]
    LoginRequired,
    /// Authentication is disabled, and administration over HTTP is only allowed when it is enabled.
    #[error(
        "this operation needs a login, but authentication is off; use clusterctl instead, or turn \
         authentication on with `clusterctl auth enable`"
    )]
    AuthOff,
    /// Retention has removed events that the caller has not seen.
    #[error(
        "retention has removed some of the events after event {since}; read the current state \
         again, and then continue with since={oldest}"
    )]
    EventsGone {
        /// The sequence number after which the caller asked to read.
        since: u64,
        /// The lowest value of `since` that can still be served.
        oldest: u64,
    },
    /// An argument is malformed.
    #[error(transparent)]
    Invalid(#[from] Invalid),
    /// The object named in the request does not exist.
    #[error("{0} does not exist")]
    NotFound(String),
    /// The object that the request would create already exists.
    #[error("{0} already exists")]
    Exists(String),
    /// The object already exists, and the request did not ask to replace it.
    #[error("{0} already exists; to change it, add --replace")]
    Replaceable(String),
    /// The cluster's current state or configuration does not allow the operation.
    #[error("{0}")]
    Precondition(String),
    /// The change was planned but not applied, because of the caller's review options (for example, a dry run).
    #[error(transparent)]
    Held(crate::Held),
    /// Somebody else changed the same resource.
    #[error("a concurrent change interfered; try again")]
    Conflict,
    /// The operation waits for work that is still running, and has changed nothing. The caller may repeat the request.
    #[error("{0}")]
    Pending(String),
    /// Content does not match its digest.
    #[error("{0}")]
    Corrupt(String),
    /// The disks are too full.
    #[error("{0}")]
    NoSpace(String),
    /// A temporary failure. The caller may retry later.
    #[error("{0}")]
    Unavailable(String),
    /// An internal error on this node.
    #[error("{0}")]
    Internal(String),
}

impl From<LogError> for AdminError {
    fn from(error: LogError) -> AdminError {
        match error {
            LogError::NotInForce { .. } => AdminError::Precondition(error.to_string()),
            LogError::DryRun => AdminError::Internal(error.to_string()),
            LogError::Fatal(reason) => AdminError::Internal(reason),
            error => AdminError::Unavailable(error.to_string()),
        }
    }
}

impl From<metadata::apply::ApplyError> for AdminError {
    fn from(error: metadata::apply::ApplyError) -> AdminError {
        AdminError::Internal(error.to_string())
    }
}

impl From<FormatError> for AdminError {
    fn from(error: FormatError) -> AdminError {
        Invalid(error.to_string()).into()
    }
}

impl From<RegistryError> for AdminError {
    fn from(error: RegistryError) -> AdminError {
        let message = error.to_string();
        match error {
            RegistryError::DigestInvalid => AdminError::Corrupt(message),
            RegistryError::Denied(_) => AdminError::Forbidden(message),
            RegistryError::NoSpace => {
                AdminError::NoSpace("the cluster's disks are full".to_owned())
            }
            RegistryError::Unavailable(error) => error.into(),
            RegistryError::Overloaded
            | RegistryError::Unwritable
            | RegistryError::TooFewCopies { .. }
            | RegistryError::NodesDown(_)
            | RegistryError::OwnerUnreachable
            | RegistryError::BucketUnavailable
            | RegistryError::UploadUnknown
            | RegistryError::BodyInterrupted => AdminError::Unavailable(message),
            RegistryError::Internal(_) => AdminError::Internal(message),
            _ => AdminError::Precondition(message),
        }
    }
}

impl From<Rejection> for AdminError {
    fn from(rejection: Rejection) -> AdminError {
        let message = registry::error::describe(&rejection);
        match rejection {
            Rejection::Immutable { .. }
            | Rejection::QuotaExceeded { .. }
            | Rejection::UploadsExceedQuota { .. } => AdminError::Forbidden(message),
            Rejection::LoginRequired => AdminError::LoginRequired,
            _ => AdminError::Precondition(message),
        }
    }
}

impl From<ViewError> for AdminError {
    fn from(error: ViewError) -> AdminError {
        AdminError::Internal(error.to_string())
    }
}

impl From<AccessError> for AdminError {
    fn from(error: AccessError) -> AdminError {
        match error {
            AccessError::LoginRequired => AdminError::LoginRequired,
            AccessError::Denied { .. } | AccessError::InsufficientScope => {
                AdminError::Forbidden(error.to_string())
            }
            AccessError::Throttled { .. } => AdminError::Throttled(error),
            AccessError::BadCredentials(_) | AccessError::Unavailable(_) => {
                AdminError::Unavailable(error.to_string())
            }
        }
    }
}

impl From<ParseError> for AdminError {
    fn from(error: ParseError) -> AdminError {
        Invalid(error.to_string()).into()
    }
}

impl From<GcError> for AdminError {
    fn from(error: GcError) -> AdminError {
        let message = error.to_string();
        match error {
            GcError::Unavailable(error) => error.into(),
            GcError::Refused(Rejection::OutOfBounds) => Invalid(message).into(),
            GcError::Paused(_)
            | GcError::NodeUnreachable(_)
            | GcError::NodeFailed(..)
            | GcError::Refused(_)
            | GcError::NotAHolder => AdminError::Precondition(message),
            GcError::NotLeader
            | GcError::Busy
            | GcError::Interrupted(_)
            | GcError::BucketUpload(..)
            | GcError::Stopping => AdminError::Unavailable(message),
            GcError::Unreadable(_) | GcError::Blobs(_) | GcError::Unexpected(_) => {
                AdminError::Internal(message)
            }
        }
    }
}

impl From<VaultError> for AdminError {
    fn from(error: VaultError) -> AdminError {
        match error {
            VaultError::NoKey | VaultError::Unreadable(_) => {
                AdminError::Precondition(error.to_string())
            }
            VaultError::Conflict(_) => AdminError::Conflict,
            VaultError::Invalid(error) => error.into(),
            VaultError::Log(error) => error.into(),
            VaultError::Encrypt(_) | VaultError::View(_) => AdminError::Internal(error.to_string()),
        }
    }
}
