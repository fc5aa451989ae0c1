//! Describes why the cluster failed a request, for the error response and for `clusterctl health`.

use metadata::log::LogError;
use oci::Digest;
use registry::error::RegistryError;

/// A request failure caused by this cluster rather than by the client or an upstream registry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fault {
    /// A short description of the cause. It is sent to clients, so it contains no addresses or file names.
    pub cause: &'static str,
    /// The digest of the affected blob, if the failure concerns a single blob.
    pub blob: Option<Digest>,
}

impl Fault {
    /// Classifies an error that caused a 5xx response or interrupted a download. Returns `None` for errors that
    /// `clusterctl health` does not count as faults, such as overload.
    pub fn of(error: &RegistryError) -> Option<Fault> {
        let cause = match error {
            RegistryError::NoSpace => "too few nodes have free space",
            RegistryError::Unwritable => "this node's blob directory is stalled or not writable",
            RegistryError::TooFewCopies { .. } => {
                "too few nodes are reachable and writable to store the required copies"
            }
            RegistryError::NodesDown(_) => "nodes that must hold a copy are down",
            RegistryError::OwnerUnreachable => "the node that holds the upload cannot continue it",
            RegistryError::BucketUnavailable
            | RegistryError::Unavailable(LogError::NotArchived) => {
                "writes to the object storage bucket are failing"
            }
            RegistryError::ContentUnavailable(_) => "no copy of the blob can be reached",
            RegistryError::Unavailable(LogError::NoLeader | LogError::QuorumLost) => {
                "no leader with a quorum can be reached"
            }
            RegistryError::Unavailable(LogError::OutcomeUnknown) => {
                "the change was not confirmed in time"
            }
            RegistryError::Unavailable(LogError::Lagging) => "this node lags behind",
            RegistryError::Unavailable(LogError::ShuttingDown | LogError::Fatal(_)) => {
                "this node is stopping"
            }
            RegistryError::Internal(_) => "an internal error occurred",
            _ => return None,
        };
        let blob = match error {
            RegistryError::ContentUnavailable(digest) => Some(*digest),
            _ => None,
        };
        Some(Fault { cause, blob })
    }
}
