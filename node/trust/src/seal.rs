//! Encrypts stored secrets with keys derived from the cluster secret.

use aws_lc_rs::aead::{AES_256_GCM_SIV, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};

use crate::error::TrustError;
use crate::secret::{ClusterSecret, derive};

/// An encryption key that is derived from one cluster secret.
pub struct SealingKey {
    id: [u8; 8],
    key: [u8; 32],
}

impl ClusterSecret {
    /// Derives an encryption key from each secret. There is more than one secret during a rotation.
    pub fn sealing_keys(&self) -> Vec<SealingKey> {
        let key_of = |secret: &[u8; 32]| {
            let id = derive(secret, b"argosy sealing key id");
            SealingKey {
                id: std::array::from_fn(|at| id[at]),
                key: derive(secret, b"argosy sealing key"),
            }
        };
        self.each().map(key_of).collect()
    }

    /// Returns a hexadecimal ID for each secret. The IDs do not reveal the secrets.
    pub fn key_ids(&self) -> Vec<String> {
        let hex = |key: &SealingKey| format!("{:016x}", u64::from_be_bytes(key.id));
        self.sealing_keys().iter().map(hex).collect()
    }
}

impl SealingKey {
    /// Returns the key's ID, which does not reveal the key.
    pub fn id(&self) -> &[u8] {
        &self.id
    }

    /// Encrypts `plain` with `name` as associated data, so that it can only be decrypted under the same name.
    pub fn seal(&self, name: &str, plain: &[u8]) -> Result<Vec<u8>, TrustError> {
        let random: [u8; NONCE_LEN] = rand::random();
        let (nonce, mut sealed) = (Nonce::assume_unique_for_key(random), plain.to_vec());
        self.cipher()
            .and_then(|key| {
                key.seal_in_place_append_tag(nonce, Aad::from(name), &mut sealed)
                    .ok()
            })
            .ok_or(TrustError::Encrypt)?;
        Ok([&random, sealed.as_slice()].concat())
    }

    /// Decrypts `sealed`. Returns `None` if the key or the name is wrong, or if the data was modified.
    pub fn open(&self, name: &str, sealed: &[u8]) -> Option<Vec<u8>> {
        let (nonce, sealed) = sealed.split_first_chunk::<NONCE_LEN>()?;
        let (nonce, mut sealed) = (Nonce::assume_unique_for_key(*nonce), sealed.to_vec());
        let plain = self
            .cipher()?
            .open_in_place(nonce, Aad::from(name), &mut sealed);
        plain.ok().map(|plain| plain.to_vec())
    }

    fn cipher(&self) -> Option<LessSafeKey> {
        let key = UnboundKey::new(&AES_256_GCM_SIV, &self.key);
        key.ok().map(LessSafeKey::new)
    }
}
