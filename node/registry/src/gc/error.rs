//! What garbage collection and restoring can end with.

use metadata::log::LogError;
use metadata::response::{Rejection, Response};
use metadata::view::ViewError;
use storage::error::BlobError;

/// Why a round, or what an operator asked for, did not happen.
#[derive(Debug, thiserror::Error)]
pub enum GcError {
    /// A round without waiting periods must know the pushes of every node.
    #[error(
        "node {0} does not respond, and may have pushes in progress; retry once the node is \
         reachable again, is marked down, or has been removed"
    )]
    NodeUnreachable(metadata::ids::NodeId),
    /// Another node responded to such a round with an error.
    #[error("node {0} failed to free its space: {1}")]
    NodeFailed(metadata::ids::NodeId, String),
    /// Rounds happen on the leader only.
    #[error("this node is not the leader")]
    NotLeader,
    /// An operator or the verifier paused garbage collection.
    #[error("garbage collection is paused: {0}")]
    Paused(String),
    /// As many rounds wait as may.
    #[error("too many concurrent garbage collection requests")]
    Busy,
    /// The log refused.
    #[error("{0}")]
    Refused(Rejection),
    /// The log gave no answer.
    #[error("the cluster is unavailable: {0}")]
    Unavailable(#[source] LogError),
    /// The state could not be read.
    #[error(transparent)]
    Unreadable(#[from] ViewError),
    /// The blobs of this node could not be looked at.
    #[error(transparent)]
    Blobs(#[from] BlobError),
    /// The log answered something else than was asked.
    #[error("unexpected response from the state machine: {0:?}")]
    Unexpected(Box<Response>),
    /// The bytes of a blob did not arrive.
    #[error("failed to fetch the blob: {0}")]
    Interrupted(String),
    /// The bucket did not accept a blob that is being restored.
    #[error("failed to upload blob {0} to the bucket: {1}")]
    BucketUpload(oci::Digest, String),
    /// A blob was sent to a witness or an edge.
    #[error(
        "this node holds no blobs, because node.blobs makes it a witness or an edge; use a node \
         that stores blobs"
    )]
    NotAHolder,
    /// This node stops.
    #[error("shutting down")]
    Stopping,
}
