//! Why a pull is not served.

use mirror::MirrorError;

/// Why a pull is not served. A refusal carries the rule's reason.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PolicyError {
    /// A rule refuses it.
    #[error("{0}")]
    Denied(String),
    /// A rule refuses it, and the client is to believe that the image does not exist.
    #[error("{0}")]
    Hidden(String),
    /// The image, its signature or the state could not be read.
    #[error(transparent)]
    Unreadable(MirrorError),
}
