//! Hashes and verifies passwords. New passwords are hashed with Argon2id, and bcrypt hashes from htpasswd files can be
//! verified too. These functions block the calling thread.

use std::sync::LazyLock;

use argon2::Argon2;
use argon2::password_hash::phc::PasswordHash;
use argon2::password_hash::{PasswordHasher as _, PasswordVerifier as _};
use metadata::resource::Invalid;
use sha2::{Digest as _, Sha256};

/// The minimum number of characters in a new password, unless a password policy sets another.
pub const MIN_LENGTH: u32 = 8;
pub(crate) const MAX_BYTES: usize = 1024;
/// The highest bcrypt cost that `htpasswd -C` accepts. At this cost, each login takes seconds.
const BCRYPT_MAX_COST: u32 = 17;

pub(crate) fn hash(password: &str) -> Result<String, argon2::password_hash::Error> {
    Ok(Argon2::default()
        .hash_password(password.as_bytes())?
        .to_string())
}

/// Returns true if `password` matches the stored hash. If there is no stored hash, checks a dummy hash and returns
/// false, so that timing does not reveal which users exist.
pub(crate) fn verify(password: &str, stored: Option<&str>) -> bool {
    static DECOY: LazyLock<String> = LazyLock::new(|| hash("").unwrap_or_default());
    let hash = stored.unwrap_or_else(|| &DECOY);
    let matches = if bcrypt_cost(hash).is_some() {
        // bcrypt uses only the first 72 bytes of the password, as it does in `htpasswd` and Docker's registry.
        bcrypt::verify(password, hash).unwrap_or(false)
    } else {
        PasswordHash::new(hash).is_ok_and(|hash| {
            Argon2::default()
                .verify_password(password.as_bytes(), &hash)
                .is_ok()
        })
    };
    matches && stored.is_some()
}

/// Returns a short text that changes with `hash`. It does not help to guess the password, because it hides the salt.
pub(crate) fn fingerprint(hash: &str) -> String {
    hex::encode(&Sha256::digest(hash)[..8])
}

/// Returns the cost of a bcrypt hash, or `None` if the hash is not bcrypt or its cost is out of range.
pub(crate) fn bcrypt_cost(hash: &str) -> Option<u32> {
    let is_bcrypt = ["$2a$", "$2b$", "$2y$"]
        .iter()
        .any(|start| hash.starts_with(start));
    let parts: bcrypt::HashParts = hash.parse().ok().filter(|_| is_bcrypt)?;
    Some(parts.get_cost()).filter(|cost| (4..=BCRYPT_MAX_COST).contains(cost))
}

pub(crate) fn check_hash(hash: &str) -> Result<(), Invalid> {
    if bcrypt_cost(hash).is_some() || PasswordHash::new(hash).is_ok() {
        Ok(())
    } else {
        Err(Invalid(
            "the password hash is neither Argon2 nor bcrypt".to_owned(),
        ))
    }
}

/// Returns an error if `password` is not valid as a local user's password.
pub(crate) fn check(password: &str) -> Result<(), Invalid> {
    if password.is_empty() || password.len() > MAX_BYTES || password.chars().any(char::is_control) {
        return Err(Invalid(format!(
            "the password is empty, too long or has control characters; use one line of 1 to \
             {MAX_BYTES} bytes"
        )));
    }
    if crate::personal::id_of(password).is_some() {
        return Err(Invalid("a token cannot be used as a password".to_owned()));
    }
    Ok(())
}
