//! Browser sessions: tokens like the bearer tokens, so every node accepts them, but under another issuer and without scopes.

use crate::authenticate::Access;
use crate::bearer::IssuedToken;
use crate::error::AccessError;
use crate::kinds::Logouts;
use crate::login::{Login, Proof};
use crate::session::Session;

/// Marks a session token that `clusterctl` sends as a bearer token.
pub const SESSION_PREFIX: &str = "argosy-session.";

const ISSUER: &str = "argosy-ui";

impl Logouts {
    /// Whether the session of this ID would have expired anyway.
    pub fn is_obsolete(id: &str, unix_ms: u64) -> bool {
        // An hour covers the clocks of other nodes.
        let expiry = id
            .split_once('-')
            .and_then(|(seconds, _)| seconds.parse::<u64>().ok());
        expiry.is_none_or(|seconds| seconds + 3600 < unix_ms / 1000)
    }
}

impl Access {
    /// Starts a session for a caller who has just proved who they are. It ends with what their login rests on.
    pub fn start_session(&self, session: &Session) -> Result<IssuedToken, AccessError> {
        let identity = &session.identity;
        // A session would work without a certificate's key, and outlive it.
        let login = identity.login.as_ref().filter(|login| {
            identity.scopes.is_none()
                && session.id().is_none()
                && !session.is_anonymous()
                && !matches!(login.proof, Proof::Certificate)
        });
        let login =
            login.ok_or_else(|| AccessError::bad("these credentials cannot start a session"))?;
        let lifetime = self.options.session_lifetime;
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

    /// Counts a change that needs no role, such as a logout: each is an audit event, and old events make room for new ones.
    pub fn count_own_change(&self, principal: &str) -> Result<(), AccessError> {
        let taken = self.own_changes.take(&principal.to_owned());
        taken.map_err(|retry_after| AccessError::Throttled {
            reason: "too many changes to your own account",
            retry_after,
        })
    }

    /// Counts the resources that an owner writes, for the same reason.
    pub fn count_owner_changes(&self, owner: &str, count: usize) -> Result<(), AccessError> {
        let taken = self
            .team_changes
            .take_many(&owner.to_owned(), u32::try_from(count).unwrap_or(u32::MAX));
        taken.map_err(|retry_after| AccessError::Throttled {
            reason: "too many changes by this owner",
            retry_after,
        })
    }

    pub(crate) fn verify_session(&self, token: &str) -> Result<Login, AccessError> {
        Ok(self.verify_signed(ISSUER, token)?.0)
    }
}
