//! The signature over a snapshot's inventory and index.

use oci::Digest;
use serde::{Deserialize, Serialize};
use trust::signing::{PublicKey, SigningKey};

use crate::{FORMAT, FormatError, versioned};

/// The content of `argosy/signature.json`. Signing the inventory also protects all blobs and manifests, because the
/// inventory lists their digests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Signature {
    format: u32,
    /// The digest of `argosy/inventory.json`.
    pub inventory: Digest,
    /// The digest of `index.json`.
    pub index: Digest,
    key: String,
    signature: String,
}

impl Signature {
    /// The maximum size of a signature file, in bytes.
    pub const MAX_BYTES: u64 = 4096;

    /// Signs the two digests, and returns the content of the signature file for a snapshot of format 1.
    pub fn create(key: &SigningKey, inventory: Digest, index: Digest) -> Vec<u8> {
        Signature::create_in(FORMAT, key, inventory, index)
    }

    /// Signs the two digests, and returns the content of the signature file for a snapshot of the given format.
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

    /// Parses and verifies a signature file, and returns it with the signer's public key. The caller must check that
    /// the key is trusted.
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
