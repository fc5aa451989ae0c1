//! Tokens with which a new node gets the secret of its cluster.
//!
//! A token names the node that may use it, and is good once, until that node belongs to the cluster or the token expires.
//! Nothing is stored for it before it is used. The time is log time, which all nodes share and no clock moves.

use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use hmac::{Hmac, Mac as _};
use sha2::Sha256;

use crate::credentials::Credentials;
use crate::error::{TokenError, TrustError};
use crate::secret::{ClusterSecret, authenticate, derive, read_private};

const PREFIX: &str = "argosy-join-";
const PURPOSE: &[u8] = b"argosy join token";
const MAC_BYTES: usize = 32;
/// More are of no use to a node that needs one that answers.
const ADDRESSES_MAX: usize = 16;
/// A token with everything in it has a tenth of this.
pub(crate) const TEXT_MAX_BYTES: usize = 16 * 1024;

/// What a token says.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinToken {
    /// Who may use it.
    pub node: u64,
    /// Until when, in milliseconds of log time.
    pub expires_at_ms: u64,
    /// A random number that tells it from others for the same node: log time stands still for seconds.
    pub number: u64,
    /// Whom the new node trusts with its token, in PEM.
    pub authority_pem: String,
    /// gRPC addresses of nodes to ask; at most 16.
    pub addresses: Vec<String>,
}

impl JoinToken {
    /// A token of the cluster whose secret made these credentials. More than 16 addresses are left out.
    ///
    /// # Errors
    /// The credentials were not made from a secret.
    pub fn issue(
        credentials: &Credentials,
        (node, expires_at_ms): (u64, u64),
        mut addresses: Vec<String>,
    ) -> Result<String, TokenError> {
        addresses.truncate(ADDRESSES_MAX);
        let token = JoinToken {
            node,
            expires_at_ms,
            number: rand::random(),
            authority_pem: credentials.first_authority().ok_or(TokenError::Malformed)?,
            addresses,
        };
        let mut bytes = token.encode().ok_or(TokenError::Malformed)?;
        let secret = credentials.secret.as_ref();
        let first = secret.and_then(|secret| secret.each().next());
        let first = first.ok_or(TokenError::Malformed)?;
        bytes.extend(mac(first, &bytes).finalize().into_bytes());
        Ok(format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(bytes)))
    }

    /// Reads a file that nobody else may read.
    ///
    /// # Errors
    /// It cannot be read, or others may read it.
    pub fn load(path: &Path) -> Result<String, TrustError> {
        read_private(path)
    }

    /// Reads a token without believing it: a new node knows nobody yet.
    ///
    /// # Errors
    /// It is none.
    pub fn read(text: &str) -> Result<JoinToken, TokenError> {
        let (said, _) = parts(text)?;
        JoinToken::decode(&said).ok_or(TokenError::Malformed)
    }

    /// Reads a token that this cluster issued.
    ///
    /// # Errors
    /// It is none, or another cluster's.
    pub fn verify(text: &str, secret: &ClusterSecret) -> Result<JoinToken, TokenError> {
        let (said, sum) = parts(text)?;
        let is_ours = |one: &[u8; 32]| mac(one, &said).verify_slice(&sum).is_ok();
        match secret.each().any(is_ours) {
            true => JoinToken::decode(&said).ok_or(TokenError::Malformed),
            false => Err(TokenError::Foreign),
        }
    }

    fn encode(&self) -> Option<Vec<u8>> {
        let mut bytes = Vec::new();
        bytes.extend(self.node.to_be_bytes());
        bytes.extend(self.expires_at_ms.to_be_bytes());
        bytes.extend(self.number.to_be_bytes());
        for text in std::iter::once(&self.authority_pem).chain(&self.addresses) {
            bytes.extend(u16::try_from(text.len()).ok()?.to_be_bytes());
            bytes.extend(text.as_bytes());
        }
        Some(bytes)
    }

    fn decode(mut bytes: &[u8]) -> Option<JoinToken> {
        let node = u64::from_be_bytes(take(&mut bytes)?);
        let expires_at_ms = u64::from_be_bytes(take(&mut bytes)?);
        let number = u64::from_be_bytes(take(&mut bytes)?);
        let mut texts = Vec::new();
        while !bytes.is_empty() {
            let length = u16::from_be_bytes(take(&mut bytes)?);
            let (text, rest) = bytes.split_at_checked(usize::from(length))?;
            texts.push(std::str::from_utf8(text).ok()?.to_owned());
            bytes = rest;
        }
        if texts.len() < 2 || texts.len() > ADDRESSES_MAX + 1 {
            return None;
        }
        let authority_pem = texts.remove(0);
        Some(JoinToken {
            node,
            expires_at_ms,
            number,
            authority_pem,
            addresses: texts,
        })
    }
}

/// What is said, and the sum over it.
fn parts(text: &str) -> Result<(Vec<u8>, Vec<u8>), TokenError> {
    let text = text.trim();
    let encoded = text.strip_prefix(PREFIX).ok_or(TokenError::Malformed)?;
    if encoded.len() > TEXT_MAX_BYTES {
        return Err(TokenError::Malformed);
    }
    let mut said = URL_SAFE_NO_PAD
        .decode(encoded)
        .map_err(|_| TokenError::Malformed)?;
    let at = said.len().checked_sub(MAC_BYTES);
    let sum = said.split_off(at.ok_or(TokenError::Malformed)?);
    Ok((said, sum))
}

pub(crate) fn take<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    let (taken, rest) = bytes.split_at_checked(N)?;
    *bytes = rest;
    taken.try_into().ok()
}

fn mac(secret: &[u8; 32], said: &[u8]) -> Hmac<Sha256> {
    authenticate(&derive(secret, PURPOSE), said)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::Bearer;

    fn issued(secret: &ClusterSecret, addresses: usize) -> String {
        let credentials = Credentials::issue(secret, Bearer::Node(1)).unwrap();
        let addresses = (0..addresses).map(|n| format!("10.0.0.{n}:5100")).collect();
        JoinToken::issue(&credentials, (7, 9_000), addresses).unwrap()
    }

    #[test]
    fn a_token_says_what_it_was_issued_for() {
        let secret = ClusterSecret::generate();
        let token = issued(&secret, 2);
        let read = JoinToken::verify(&format!(" {token}\n"), &secret).unwrap();
        assert_eq!((read.node, read.expires_at_ms), (7, 9_000));
        assert_eq!(read.addresses, ["10.0.0.0:5100", "10.0.0.1:5100"]);
        assert_eq!(JoinToken::read(&token).unwrap(), read);
        let again = JoinToken::read(&issued(&secret, 2)).unwrap();
        assert_ne!(again.number, read.number, "it is another token");
        let many = JoinToken::read(&issued(&secret, 40)).unwrap();
        assert_eq!(many.addresses.len(), ADDRESSES_MAX);
    }

    #[test]
    fn a_token_that_was_changed_or_is_of_another_cluster_is_refused() {
        let secret = ClusterSecret::generate();
        let token = issued(&secret, 1);
        let other = ClusterSecret::generate();
        assert_matches!(JoinToken::verify(&token, &other), Err(TokenError::Foreign));
        let bytes = URL_SAFE_NO_PAD.decode(&token[PREFIX.len()..]).unwrap();
        for at in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[at] ^= 1;
            let changed = format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(changed));
            assert!(JoinToken::verify(&changed, &secret).is_err(), "byte {at}");
        }
        for length in 0..bytes.len() {
            let cut = format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(&bytes[..length]));
            assert!(JoinToken::verify(&cut, &secret).is_err(), "{length} bytes");
            let _ = JoinToken::read(&cut);
        }
        for text in [
            "",
            PREFIX,
            "argosy-secret-x",
            &"x".repeat(TEXT_MAX_BYTES * 2),
        ] {
            assert!(JoinToken::read(text).is_err());
        }
    }
}
