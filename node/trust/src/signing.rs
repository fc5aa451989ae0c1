//! Ed25519 keys that sign snapshots, in the PEM forms that OpenSSL reads and writes.

use std::fmt;
use std::path::Path;

use aws_lc_rs::signature::{ED25519, Ed25519KeyPair, KeyPair as _, UnparsedPublicKey};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use sha2::{Digest as _, Sha256};

use crate::credentials::PKCS8_PREFIX;
use crate::error::TrustError;
use crate::pem;
use crate::secret::{read_private, write_private};

/// The DER bytes that precede a 32-byte Ed25519 key in a SubjectPublicKeyInfo (RFC 8410, section 4).
const SPKI_PREFIX: [u8; 12] = [
    0x30, 0x2a, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x03, 0x21, 0x00,
];

/// A private key.
pub struct SigningKey(Ed25519KeyPair);

/// An Ed25519 public key. It is displayed in base64.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PublicKey(pub [u8; 32]);

impl SigningKey {
    /// Writes a new key to a new file that only its owner may read.
    pub fn create(path: &Path) -> Result<SigningKey, TrustError> {
        let der = [PKCS8_PREFIX.as_slice(), &rand::random::<[u8; 32]>()].concat();
        write_private(path, &armored("PRIVATE KEY", &der))?;
        SigningKey::load(path)
    }

    /// Loads a private key from a PEM file. Fails if other users may read the file.
    pub fn load(path: &Path) -> Result<SigningKey, TrustError> {
        let der = read_private(path).and_then(|text| {
            pem::private_key(text.as_bytes()).map_err(|error| error.in_file(path))
        });
        let is_public = |text: Vec<u8>| {
            pem::block(&text, "PUBLIC KEY").is_ok_and(|key| key.is_some())
                && pem::private_key(&text).is_err()
        };
        if der.is_err() && path.is_file() && pem::read(path).is_ok_and(is_public) {
            return Err(TrustError::malformed(
                path,
                "this is a public key; signing needs the private key",
            ));
        }
        let der = der?;
        let pair = Ed25519KeyPair::from_pkcs8_maybe_unchecked(der.secret_der());
        pair.map(SigningKey)
            .map_err(|_| TrustError::malformed(path, "the file is not an Ed25519 key"))
    }

    /// Returns the matching public key.
    pub fn public(&self) -> PublicKey {
        PublicKey(std::array::from_fn(|at| self.0.public_key().as_ref()[at]))
    }

    /// Signs `message` and returns the signature in base64.
    pub fn sign(&self, message: &str) -> String {
        STANDARD.encode(self.0.sign(message.as_bytes()))
    }
}

impl PublicKey {
    /// Reads a `PUBLIC KEY` block.
    pub fn load(path: &Path) -> Result<PublicKey, TrustError> {
        let der =
            pem::block(&pem::read(path)?, "PUBLIC KEY").map_err(|error| error.in_file(path))?;
        let key = der.and_then(|der| der.strip_prefix(&SPKI_PREFIX)?.try_into().ok());
        key.map(PublicKey).ok_or_else(|| {
            TrustError::malformed(
                path,
                "the file is not an Ed25519 public key in PEM; use the .pub file",
            )
        })
    }

    /// Parses a key from base64, as `Display` prints it.
    pub fn parse(text: &str) -> Option<PublicKey> {
        STANDARD.decode(text).ok()?.try_into().ok().map(PublicKey)
    }

    /// Encodes the key as a PEM block that [`PublicKey::load`] can read.
    pub fn to_pem(&self) -> String {
        armored("PUBLIC KEY", &[SPKI_PREFIX.as_slice(), &self.0].concat())
    }

    /// Returns the first 16 bytes of the key's SHA-256 in hexadecimal, which is short enough for people to compare.
    pub fn fingerprint(&self) -> String {
        Sha256::digest(self.0)[..16]
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect()
    }

    /// Returns true if `signature`, in base64, is this key's signature of `message`.
    pub fn verify(&self, message: &str, signature: &str) -> bool {
        let key = UnparsedPublicKey::new(&ED25519, self.0);
        STANDARD
            .decode(signature)
            .is_ok_and(|signature| key.verify(message.as_bytes(), &signature).is_ok())
    }
}

impl fmt::Display for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&STANDARD.encode(self.0))
    }
}

/// Encodes a key as a PEM block. Ed25519 keys are short enough to need no line wrapping.
fn armored(label: &str, der: &[u8]) -> String {
    format!(
        "-----BEGIN {label}-----\n{}\n-----END {label}-----\n",
        STANDARD.encode(der)
    )
}
