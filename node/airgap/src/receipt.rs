//! What the far side sends back.

use oci::Digest;
use serde::{Deserialize, Serialize};

use crate::{FORMAT, FormatError, Inventory, malformed, versioned};

/// What an importing cluster has. It names nothing that the source did not send, and is unsigned: a wrong receipt only
/// makes a delta too large, or one that is refused.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Receipt {
    format: u32,
    /// The last snapshot that it imported.
    pub snapshot: Option<String>,
    /// Manifests and blobs of that snapshot which it no longer has.
    pub missing: Vec<Digest>,
    /// The newest snapshot format that it imports; 0: not stated.
    #[serde(default)]
    pub reads_format: u32,
}

impl Receipt {
    /// The largest file.
    pub const MAX_BYTES: u64 = 32 << 20;

    /// A receipt of this format.
    pub fn new(snapshot: Option<String>, missing: Vec<Digest>) -> Receipt {
        Receipt {
            format: FORMAT,
            reads_format: 0,
            snapshot,
            missing,
        }
    }

    /// Accepts a BOM, and UTF-16 as Windows saves it.
    pub fn parse(bytes: &[u8]) -> Result<Receipt, FormatError> {
        let start = [b"\xef\xbb\xbf".as_slice(), b"\xff\xfe"]
            .into_iter()
            .find(|mark| bytes.starts_with(mark));
        // The document is ASCII.
        let json: Vec<u8> = bytes[start.map_or(0, <[u8]>::len)..]
            .iter()
            .copied()
            .filter(|byte| *byte != 0)
            .collect();
        let receipt: Receipt = versioned("receipt", &json)?;
        if !receipt.snapshot.as_deref().is_none_or(Inventory::is_id) {
            return Err(malformed("receipt", "the snapshot ID is invalid"));
        }
        Ok(receipt)
    }

    /// The file's content.
    pub fn to_json(&self) -> String {
        serde_json::to_string_pretty(self).unwrap_or_default() + "\n"
    }
}
