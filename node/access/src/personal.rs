//! Personal and robot tokens. A token consists of the prefix `argosy_`, a public ID of 16 hexadecimal digits, an
//! underscore, and a 256-bit secret.

use bytes::Bytes;
use sha2::{Digest as _, Sha256};

/// The fixed prefix of every token, which lets secret scanners recognize leaked tokens.
pub(crate) const PREFIX: &str = "argosy_";

/// A newly generated personal or robot token.
pub struct NewToken {
    /// The token's public ID, under which its record is stored.
    pub id: String,
    /// The full secret token. It is shown to the user once and never stored.
    pub token: String,
    /// The SHA-256 hash of the token, which is stored in place of the token.
    pub sha256: Bytes,
}

/// Generates a new random token.
pub fn generate() -> NewToken {
    let id = hex::encode(rand::random::<[u8; 8]>());
    let token = format!("{PREFIX}{id}_{}", hex::encode(rand::random::<[u8; 32]>()));
    NewToken {
        id,
        sha256: hash(&token),
        token,
    }
}

/// Returns the token's public ID, or `None` if `text` does not have the format of a token.
pub fn id_of(text: &str) -> Option<&str> {
    let (id, secret) = text.strip_prefix(PREFIX)?.split_once('_')?;
    (id.len() == 16 && secret.len() == 64).then_some(id)
}

/// Returns `text` with the secret part of each token redacted. Token IDs are kept.
pub fn without_secrets(text: &str) -> String {
    let mut parts = text.split(PREFIX);
    let mut shown = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let is_hex = |c: char| c.is_ascii_hexdigit();
        shown.push_str(PREFIX);
        match part.split_once('_') {
            Some((id, secret)) if id.len() == 16 && secret.starts_with(is_hex) => {
                shown.extend([id, "_…", secret.trim_start_matches(is_hex)]);
            }
            _ => shown.push_str(part),
        }
    }
    shown
}

/// Hashes a token with SHA-256. A token is random, so it needs no slow password hash. The time taken to compare two
/// hashes reveals nothing about the token.
pub(crate) fn hash(token: &str) -> Bytes {
    Bytes::copy_from_slice(&Sha256::digest(token))
}
