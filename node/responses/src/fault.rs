//! Why the cluster failed a request, for its client and for `health`.

use metadata::log::LogError;
use oci::Digest;
use registry::error::RegistryError;

/// A failure for which neither the client nor an upstream is to blame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fault {
    /// Clients see it, so it names no address or file.
    pub cause: &'static str,
    /// The blob, if the failure is about one.
    pub blob: Option<Digest>,
}

impl Fault {
    /// For an error whose status is 5xx, or that ends a download.
    pub fn of(error: &RegistryError) -> Option<Fault> {
        let cause = match error {
            RegistryError::NoSpace => "too few nodes have free space",
            RegistryError::Unwritable => "this node's blob directory takes no writes",
            RegistryError::TooFewCopies { .. } => {
                "too few holders are reachable and writable for the required copies"
            }
            RegistryError::NodesDown(_) => "nodes that must hold a copy are down",
            RegistryError::OwnerUnreachable => {
                "the node that holds the upload cannot go on with it"
            }
            RegistryError::BucketUnavailable
            | RegistryError::Unavailable(LogError::NotArchived) => "the bucket takes no writes",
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
