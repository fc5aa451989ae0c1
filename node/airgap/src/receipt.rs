//! The receipt: a file that the importing cluster sends back, to tell the exporting cluster what the next snapshot must
//! contain.

use oci::Digest;
use serde::{Deserialize, Serialize};

use crate::{FORMAT, FormatError, Inventory, malformed, versioned};

/// Tells the exporting cluster which content the importing cluster has. A receipt mentions only content that the
/// exporter sent. A receipt is not signed, because a wrong receipt can only cause the next delta to be larger than
/// needed, or cause the import of that delta to fail.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Receipt {
    format: u32,
    /// The ID of the imported snapshot on which the next delta should build, or `None` to request a full snapshot.
    pub snapshot: Option<String>,
    /// The manifests and blobs of `snapshot` that are missing or damaged in the importing cluster.
    pub missing: Vec<Digest>,
    /// The newest snapshot format that the importing cluster supports, or 0 if the receipt does not say.
    #[serde(default)]
    pub reads_format: u32,
}

impl Receipt {
    /// The maximum size of a receipt file, in bytes.
    pub const MAX_BYTES: u64 = 32 << 20;

    /// Creates a receipt with `reads_format` unset.
    pub fn new(snapshot: Option<String>, missing: Vec<Digest>) -> Receipt {
        Receipt {
            format: FORMAT,
            reads_format: 0,
            snapshot,
            missing,
        }
    }

    /// Parses a receipt file.
    pub fn parse(bytes: &[u8]) -> Result<Receipt, FormatError> {
        let receipt: Receipt = versioned("receipt", input::lossy_text(bytes).as_bytes())?;
        if !receipt.snapshot.as_deref().is_none_or(Inventory::is_id) {
            return Err(malformed("receipt", "the snapshot ID is invalid"));
        }
        Ok(receipt)
    }

    /// Serializes the receipt as pretty-printed JSON.
    pub fn to_json(&self) -> String {
        serde_json::to_string_pretty(self).unwrap_or_default() + "\n"
    }
}
