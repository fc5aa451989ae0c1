//! The error type of the policy checks on pulls.

use registry::content::ContentError;

/// The reason why a pull is not served. `Denied` and `Hidden` contain the rule's explanation.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PolicyError {
    /// A rule refuses the pull.
    #[error("{0}")]
    Denied(String),
    /// A rule refuses the pull, and the client must be told that the image does not exist.
    #[error("{0}")]
    Hidden(String),
    /// The image, its signature or the state could not be read.
    #[error(transparent)]
    Unreadable(ContentError),
}
