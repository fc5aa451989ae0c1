//! Personal and robot tokens: `argosy_`, a public ID of 16 hexadecimal digits, `_`, and 256 secret bits.

use bytes::Bytes;
use sha2::{Digest as _, Sha256};

/// Lets secret scanners find leaked tokens.
pub(crate) const PREFIX: &str = "argosy_";

/// A token that was just made.
pub struct NewToken {
    /// The name of its resource.
    pub id: String,
    /// Shown once, and never stored.
    pub token: String,
    /// Stored.
    pub sha256: Bytes,
}

/// Makes a token.
pub fn generate() -> NewToken {
    let id = hex::encode(rand::random::<[u8; 8]>());
    let token = format!("{PREFIX}{id}_{}", hex::encode(rand::random::<[u8; 32]>()));
    NewToken {
        id,
        sha256: hash(&token),
        token,
    }
}

/// The ID, if `text` has the form of a token.
pub fn id_of(text: &str) -> Option<&str> {
    let (id, secret) = text.strip_prefix(PREFIX)?.split_once('_')?;
    (id.len() == 16 && secret.len() == 64).then_some(id)
}

/// `text` with only the ID of each token in it.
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

/// A random token needs no slow hash, and comparing hashes leaks nothing of it.
pub(crate) fn hash(token: &str) -> Bytes {
    Bytes::copy_from_slice(&Sha256::digest(token))
}
