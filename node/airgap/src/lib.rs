//! The documents of an air-gap snapshot, which nodes and `clusterctl` both read. See `node/docs/snapshot-format.md`.
//!
//! This crate must not know files, the replicated state or the network.

mod imageset;
mod inventory;
mod names;
mod receipt;
mod signature;

pub use imageset::{ImageSet, SetImage};
pub use inventory::{
    Deletion, File, Inventory, ManifestEntry, Patch, Repository, Source, TagEntry,
};
pub use names::{PrefixMap, Selection, attached_to, attachment_prefix};
pub use receipt::Receipt;
pub use signature::Signature;

/// The format of receipts and parts, and of snapshots that every version reads.
pub const FORMAT: u32 = 1;
/// The snapshot format with layer patches and removed manifests.
pub const NEWEST_FORMAT: u32 = 2;
/// The format of a snapshot that carries an image set. No other snapshot needs it.
pub const SET_FORMAT: u32 = 3;

/// Why a document is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FormatError {
    /// It is from a later version.
    #[error("snapshot format {0} is newer than this version reads ({SET_FORMAT}); upgrade Argosy")]
    TooNew(u32),
    /// It is not what it should be.
    #[error("malformed {document}: {problem}")]
    Malformed {
        /// Which document.
        document: &'static str,
        /// What is wrong.
        problem: String,
    },
    /// It exceeds a limit.
    #[error("a snapshot may have at most {limit} {of}; split it with --repos")]
    TooLarge {
        /// The limit.
        limit: u64,
        /// Its unit.
        of: &'static str,
    },
    /// The signature does not fit.
    #[error("the snapshot's signature is invalid: it was damaged or altered")]
    BadSignature,
}

fn malformed(document: &'static str, problem: impl ToString) -> FormatError {
    let problem = problem.to_string().escape_debug().take(300).collect();
    FormatError::Malformed { document, problem }
}

/// Reads a small document, whose `format` is checked before anything else.
fn versioned<T: serde::de::DeserializeOwned>(
    document: &'static str,
    json: &[u8],
) -> Result<T, FormatError> {
    #[derive(serde::Deserialize)]
    struct Version {
        format: u32,
    }
    match serde_json::from_slice(json).map_err(|error| malformed(document, error))? {
        Version {
            format: FORMAT..=SET_FORMAT,
        } => serde_json::from_slice(json).map_err(|error| malformed(document, error)),
        Version { format } => Err(FormatError::TooNew(format)),
    }
}
