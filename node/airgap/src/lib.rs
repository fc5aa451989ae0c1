//! The JSON documents of an air-gap snapshot (inventory, signature and receipt), shared by nodes and `clusterctl`. See
//! `node/docs/snapshot-format.md`.
//!
//! This crate must not access files, the replicated state or the network.

mod imageset;
mod inventory;
mod names;
mod receipt;
mod signature;

pub use imageset::{ImageSet, SetImage};
pub use inventory::{
    Deletion, File, Inventory, ManifestEntry, Patch, Repository, Source, TagEntry,
};
pub use names::{PrefixMap, Selection, attached_to};
pub use receipt::Receipt;
pub use signature::Signature;

/// The original format version, which every release that supports snapshots can read. Receipts and the parts of split
/// archives always use it.
pub const FORMAT: u32 = 1;
/// The snapshot format with layer patches and removed manifests.
pub const NEWEST_FORMAT: u32 = 2;
/// The format of a snapshot that carries an image set. No other snapshot needs it.
pub const SET_FORMAT: u32 = 3;

/// An error from parsing or validating a snapshot's documents or options.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FormatError {
    /// The document has a format version that this release does not support.
    #[error(
        "snapshot format {0} is newer than this version supports (up to format {SET_FORMAT}); \
         upgrade Argosy"
    )]
    TooNew(u32),
    /// The document cannot be parsed, or breaks a rule of the format.
    #[error("malformed {document}: {problem}")]
    Malformed {
        /// The kind of input that is malformed, such as "inventory" or "receipt".
        document: &'static str,
        /// A description of the problem.
        problem: String,
    },
    /// The snapshot exceeds a size limit.
    #[error("a snapshot may have at most {limit} {of}; split it with --repos")]
    TooLarge {
        /// The maximum allowed value.
        limit: u64,
        /// The quantity that is limited, such as "bytes of inventory".
        of: &'static str,
    },
    /// The signature does not match the signed content.
    #[error("the snapshot's signature is invalid: the snapshot was damaged or altered")]
    BadSignature,
}

fn malformed(document: &'static str, problem: impl ToString) -> FormatError {
    let problem = problem.to_string().escape_debug().take(300).collect();
    FormatError::Malformed { document, problem }
}

/// Parses a small JSON document. Checks its `format` field first, so that a newer format is reported as such and not as
/// a parse error.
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
