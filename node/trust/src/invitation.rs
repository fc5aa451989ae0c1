//! The token of `argosy join`. Unlike a [`JoinToken`](crate::JoinToken), it admits any number of nodes until it expires.

use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use hmac::{Hmac, Mac as _};
use sha2::{Digest as _, Sha256};

use crate::credentials::{anchor_for, authority_key};
use crate::error::{TokenError, TrustError};
use crate::secret::{ClusterSecret, authenticate, derive, overwrite};
use crate::token::{TEXT_MAX_BYTES, take};

const PREFIX: &str = "argosy-join-v2-";
const PURPOSE: &[u8] = b"argosy invitation";
const MAC_BYTES: usize = 16;
/// The length of the token's checksum, which detects a damaged token without contacting the cluster.
const CHECKSUM_BYTES: usize = 3;

/// The contents of a token for `argosy join`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Invitation {
    /// The expiry in log time, the cluster's replicated clock. Setting a machine's clock back cannot extend it.
    pub expires_at_ms: u64,
    /// The expiry in Unix time. It is checked too, because the replicated clock stops while the cluster is down.
    pub expires_unix_ms: u64,
    /// gRPC addresses of some members.
    pub addresses: Vec<String>,
    /// Settings in TOML to copy into the new node's configuration.
    pub settings: String,
}

impl Invitation {
    /// Returns true if `text` starts with the prefix of these tokens. It does not validate the rest.
    pub fn is_token(text: &str) -> bool {
        text.trim_start().starts_with(PREFIX)
    }

    /// Signs the invitation with the cluster secret, and returns it as a token.
    pub fn sign(&self, secret: &ClusterSecret) -> Result<String, TrustError> {
        let secret = secret.each().next().ok_or(TrustError::NoSecret)?;
        let mut bytes =
            authority_key(secret).map_err(|error| TrustError::Issue(error.to_string()))?;
        bytes.extend(
            [self.expires_at_ms, self.expires_unix_ms]
                .map(u64::to_be_bytes)
                .as_flattened(),
        );
        bytes.extend(format!("{}\n{}", self.addresses.join(" "), self.settings).bytes());
        bytes.extend(&mac(secret, &bytes).finalize().into_bytes()[..MAC_BYTES]);
        bytes.extend(&Sha256::digest(&bytes)[..CHECKSUM_BYTES]);
        Ok(format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(bytes)))
    }

    /// Decodes a token without verifying its signature. Also returns the CA certificate, in PEM, with which to verify
    /// the cluster's nodes.
    pub fn read(text: &str) -> Result<(Invitation, String), TokenError> {
        let (invitation, key) = split(text)
            .and_then(|(said, _)| decode(&said))
            .ok_or(TokenError::Malformed)?;
        Ok((
            invitation,
            anchor_for(key).map_err(|_| TokenError::Malformed)?,
        ))
    }

    /// Decodes a token, and verifies that it was signed with `secret`.
    pub fn verify(text: &str, secret: &ClusterSecret) -> Result<Invitation, TokenError> {
        let (said, tag) = split(text).ok_or(TokenError::Malformed)?;
        if !secret
            .each()
            .any(|one| mac(one, &said).verify_truncated_left(&tag).is_ok())
        {
            return Err(TokenError::Foreign);
        }
        Ok(decode(&said).ok_or(TokenError::Malformed)?.0)
    }

    /// Overwrites the token file at `path` with the cluster secret that was received in exchange for the token.
    pub fn redeemed(path: &Path, secret: &ClusterSecret) -> Result<(), TrustError> {
        overwrite(path, &secret.to_text())
    }
}

fn mac(secret: &[u8; 32], said: &[u8]) -> Hmac<Sha256> {
    authenticate(&derive(secret, PURPOSE), said)
}

/// Checks a token's checksum, and returns its content and MAC. Whitespace is ignored, because terminals and mail
/// clients wrap long lines.
fn split(text: &str) -> Option<(Vec<u8>, Vec<u8>)> {
    let encoded = text
        .trim()
        .strip_prefix(PREFIX)
        .filter(|rest| rest.len() <= TEXT_MAX_BYTES)?;
    let mut bytes = URL_SAFE_NO_PAD
        .decode(String::from_iter(encoded.split_whitespace()))
        .ok()?;
    let checksum = bytes.split_off(bytes.len().checked_sub(CHECKSUM_BYTES)?);
    Sha256::digest(&bytes)
        .starts_with(&checksum)
        .then_some(())?;
    let tag = bytes.split_off(bytes.len().checked_sub(MAC_BYTES)?);
    Some((bytes, tag))
}

fn decode(mut bytes: &[u8]) -> Option<(Invitation, [u8; 32])> {
    let key = take(&mut bytes)?;
    let [expires_at_ms, expires_unix_ms] =
        [take(&mut bytes)?, take(&mut bytes)?].map(u64::from_be_bytes);
    let (addresses, settings) = std::str::from_utf8(bytes).ok()?.split_once('\n')?;
    let addresses = addresses.split(' ').map(str::to_owned).collect();
    Some((
        Invitation {
            expires_at_ms,
            expires_unix_ms,
            addresses,
            settings: settings.to_owned(),
        },
        key,
    ))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn only_an_intact_token_of_this_cluster_verifies(times: (u64, u64), settings: String, at: prop::sample::Index, seed: [u8; 32]) {
            let secret = ClusterSecret::parse(&format!("argosy-secret-{}", URL_SAFE_NO_PAD.encode(seed))).unwrap();
            let invitation = Invitation { expires_at_ms: times.0, expires_unix_ms: times.1, addresses: vec!["a:1".into(), "[::1]:2".into()], settings };
            let token = invitation.sign(&secret)?;
            let (head, tail) = token.split_at(PREFIX.len() + at.index(token.len() - PREFIX.len()));
            prop_assert_eq!(Invitation::verify(&[head, tail].join("\r\n "), &secret)?, invitation);
            prop_assert!(Invitation::read(head).is_err());
            prop_assert!(Invitation::verify(&token, &ClusterSecret::generate()).is_err());

            let (mut said, tag) = split(&token).unwrap();
            *at.get_mut(&mut said) ^= 1;
            said.extend(tag);
            said.extend(&Sha256::digest(&said)[..CHECKSUM_BYTES]);
            let forged = PREFIX.to_owned() + &URL_SAFE_NO_PAD.encode(said);
            prop_assert!(matches!(Invitation::verify(&forged, &secret), Err(TokenError::Foreign)));
        }
    }
}
