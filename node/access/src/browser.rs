//! Browser sessions. A session token is signed like a bearer token, so every node accepts it, but it has a different
//! issuer and no scopes.

use crate::authenticate::Access;
use crate::bearer::IssuedToken;
use crate::error::AccessError;
use crate::kinds::Logouts;
use crate::login::{Login, Proof};
use crate::session::Session;

/// The prefix that identifies a session token when `clusterctl` sends it as a bearer token.
pub const SESSION_PREFIX: &str = "argosy-session.";

const ISSUER: &str = "argosy-ui";

impl Logouts {
    /// Returns true if the session `id` has expired, so that its logout record is no longer needed.
    pub fn is_obsolete(id: &str, unix_ms: u64) -> bool {
        // Keep the record for an extra hour to allow for clock skew between nodes.
        let expiry = id
            .split_once('-')
            .and_then(|(seconds, _)| seconds.parse::<u64>().ok());
        expiry.is_none_or(|seconds| seconds + 3600 < unix_ms / 1000)
    }
}

impl Access {
    /// Issues a session token to a caller who has just logged in. The session ends early if the account or token used
    /// to log in is revoked.
    pub fn start_session(&self, session: &Session) -> Result<IssuedToken, AccessError> {
        let identity = &session.identity;
        // A client certificate cannot start a session, because the session token would work without the private key and
        // could outlive the certificate.
        let login = identity.login.as_ref().filter(|login| {
            identity.scopes.is_none()
                && session.id().is_none()
                && !session.is_anonymous()
                && !matches!(login.proof, Proof::Certificate)
        });
        let login =
            login.ok_or_else(|| AccessError::bad("these credentials cannot start a session"))?;
        let lifetime = self.options().session_lifetime;
        let expiry = self.clock.unix_ms() / 1000 + lifetime.as_secs();
        let session_id = Some(format!("{expiry}-{:016x}", rand::random::<u64>()));
        self.sign(
            ISSUER,
            &Login {
                session_id,
                ..login.clone()
            },
            Vec::new(),
            lifetime,
        )
    }

    /// Applies the rate limit for changes that any user may make, such as a logout. Each change creates an audit event,
    /// so without this limit a user could push older events out of the audit log.
    pub fn count_own_change(&self, principal: &str) -> Result<(), AccessError> {
        let taken = self.own_changes.take(&principal.to_owned());
        taken.map_err(|retry_after| AccessError::Throttled {
            reason: "rate limit exceeded: too many changes to your own account",
            retry_after,
        })
    }

    /// Counts `count` changes against the rate limit of a user with the `owner` role, so that an owner cannot flood the
    /// audit log.
    pub fn count_owner_changes(&self, owner: &str, count: usize) -> Result<(), AccessError> {
        let taken = self
            .team_changes
            .take_many(&owner.to_owned(), u32::try_from(count).unwrap_or(u32::MAX));
        taken.map_err(|retry_after| AccessError::Throttled {
            reason: "rate limit exceeded: too many changes by this owner",
            retry_after,
        })
    }

    pub(crate) fn verify_session(&self, token: &str) -> Result<Login, AccessError> {
        Ok(self.verify_signed(ISSUER, token)?.0)
    }
}
