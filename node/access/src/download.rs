//! Signed tokens that authorize the download of one blob. A redirect includes such a token in its URL, because clients
//! do not send their credentials to the redirect's target.

use oci::{Digest, RepositoryName};
use serde::{Deserialize, Serialize};

use crate::authenticate::Access;
use crate::error::AccessError;

/// The JWT issuer of download tokens. It distinguishes them from bearer and session tokens, which are signed with the
/// same keys.
const ISSUER: &str = "argosy-download";
/// How long a download token is valid. The download must start within this time, but may finish later. The value allows
/// for the clock skew that `clusterctl health` tolerates.
const LIFETIME_SECONDS: u64 = 300;

#[derive(Serialize, Deserialize)]
struct Claims {
    iss: String,
    aud: String,
    sub: String,
    exp: u64,
    blob: String,
}

impl Access {
    /// Returns a token that lets its bearer download this blob on behalf of `principal` for five minutes.
    pub fn sign_download(
        &self,
        principal: &str,
        repository: &RepositoryName,
        digest: &Digest,
    ) -> Result<String, AccessError> {
        self.encode(&Claims {
            iss: ISSUER.to_owned(),
            aud: self.cluster_id()?,
            sub: principal.to_owned(),
            exp: self.clock.unix_ms() / 1000 + LIFETIME_SECONDS,
            blob: format!("{repository}@{digest}"),
        })
    }

    /// Verifies a download token and returns the principal it was issued to. Returns `None` if the token is forged,
    /// expired or for another blob.
    pub fn verify_download(
        &self,
        signed: &str,
        repository: &RepositoryName,
        digest: &Digest,
    ) -> Result<Option<String>, AccessError> {
        let claims: Option<Claims> = self.decode(ISSUER, signed)?;
        let is_valid = |claims: &Claims| {
            claims.blob == format!("{repository}@{digest}")
                && self.clock.unix_ms() / 1000 < claims.exp
        };
        Ok(claims.filter(is_valid).map(|claims| claims.sub))
    }
}
