//! The right to one blob, which a redirect carries in its URL because clients drop their login on the way.

use oci::{Digest, RepositoryName};
use serde::{Deserialize, Serialize};

use crate::authenticate::Access;
use crate::error::AccessError;

/// Keeps these apart from bearer tokens and sessions, which the same keys sign.
const ISSUER: &str = "argosy-download";
/// A download only has to start within it. It allows for the clock skew that `health` tolerates.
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
    /// Lets whoever has the result download this blob for a few minutes, in the name of `principal`.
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

    /// The principal of a right to this blob; `None` if it is forged, expired or for another.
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
