//! The signature over a snapshot's inventory and index.

use oci::Digest;
use serde::{Deserialize, Serialize};
use trust::signing::{PublicKey, SigningKey};

use crate::{FORMAT, FormatError, versioned};

/// `argosy/signature.json`. The inventory has the digest of every other file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Signature {
    format: u32,
    /// Of `argosy/inventory.json`.
    pub inventory: Digest,
    /// Of `index.json`.
    pub index: Digest,
    key: String,
    signature: String,
}

impl Signature {
    /// The largest file.
    pub const MAX_BYTES: u64 = 4096;

    /// The file's content.
    pub fn create(key: &SigningKey, inventory: Digest, index: Digest) -> Vec<u8> {
        Signature::create_in(FORMAT, key, inventory, index)
    }

    /// The file's content for a snapshot of this format.
    pub fn create_in(format: u32, key: &SigningKey, inventory: Digest, index: Digest) -> Vec<u8> {
        let signature = Signature {
            format,
            inventory,
            index,
            key: key.public().to_string(),
            signature: key.sign(&message(format, &inventory, &index)),
        };
        serde_json::to_vec(&signature).unwrap_or_default()
    }

    /// Returns the signature and who made it. Whether that key is trusted is the caller's question.
    pub fn verify(json: &[u8]) -> Result<(Signature, PublicKey), FormatError> {
        let parsed: Signature = versioned("signature", json)?;
        let signed = |key: &PublicKey| {
            key.verify(
                &message(parsed.format, &parsed.inventory, &parsed.index),
                &parsed.signature,
            )
        };
        let key = PublicKey::parse(&parsed.key).filter(signed);
        Ok((parsed, key.ok_or(FormatError::BadSignature)?))
    }
}

fn message(format: u32, inventory: &Digest, index: &Digest) -> String {
    format!("argosy-snapshot {format} {inventory} {index}")
}
