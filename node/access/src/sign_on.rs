//! Keeps the sessions and tokens of a single sign-on user working only while the provider confirms the account.
//!
//! A sign-on stores its refresh token, and the leader redeems that token at intervals. A refusal suspends the user's
//! sessions and tokens until the next sign-on. They are not deleted, because providers give the same answer for a
//! removed account and for an expired login.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use metadata::feature_level::{self, CLOSED_LEVEL};
use metadata::ids::LogIndex;
use metadata::log;
use metadata::resource::{self, ABSENT, Stored};
use metadata::view::{MetadataView, ViewError};
use proto::resource::SsoLogin;
use serde_json::Value;
use trust::{ClusterSecret, SealingKey};

use crate::kinds::{SsoLogins, Tokens};
use crate::login::{Login, Proof};
use crate::oidc::Reply;
use crate::{Access, AccessError, Name, Subject, sso};

/// How long a personal token works without a confirmation from the provider.
const UNCONFIRMED_MS: u64 = 86_400_000;
/// How long a node caches a login before it reads the provider's last answer again.
const CACHE_MS: u64 = 5000;
/// The stored secret that encrypts the refresh tokens, so that a rotation of the cluster secret need not rewrite them.
const KEY: &str = "sso-key";
const RENEWALS_AT_ONCE: usize = 8;
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns an error unless the provider's last answer still covers a login. `token_issued_ms` is the time at which the
/// login's personal token was created, if it has one.
fn check(known: &SsoLogin, token_issued_ms: Option<u64>, now_ms: u64) -> Result<(), &'static str> {
    let is_stale =
        |issued_ms: u64| now_ms >= issued_ms.max(known.confirmed_unix_ms) + UNCONFIRMED_MS;
    if known.is_refused {
        Err("has ended the login of")
    } else if token_issued_ms.is_some_and(is_stale) {
        Err("has not, in the last day, confirmed")
    } else {
        Ok(())
    }
}

/// Returns the logins that have a refresh token, and a session or personal token that has not expired.
fn in_use(
    view: &dyn MetadataView,
    now_ms: u64,
    session_ms: u64,
) -> Result<Vec<Stored<SsoLogin>>, ViewError> {
    let owners = BTreeSet::from_iter(resource::select::<Tokens, _>(
        view,
        None,
        usize::MAX,
        |token| {
            let is_live =
                token.body.owner_created == ABSENT.0 && now_ms < token.body.expires_unix_ms;
            is_live.then_some(token.body.owner)
        },
    )?);
    resource::select::<SsoLogins, _>(view, None, usize::MAX, |known| {
        let is_used = now_ms < known.body.signed_on_unix_ms + session_ms
            || owners.contains(&format!("user:{}", known.name));
        (is_used && !known.body.refresh_token.is_empty()).then_some(known)
    })
}

impl Access {
    fn sign_on_of(&self, name: &Name) -> Result<Option<Stored<SsoLogin>>, ViewError> {
        log::read(&*self.log, |view| {
            resource::get::<SsoLogins>(view, name.as_str())
        })
    }

    /// Returns the longest lifetime of a new personal token of this single sign-on user.
    pub fn sso_token_lifetime(&self, name: &Name) -> Result<Duration, AccessError> {
        let longest = self
            .sources()
            .sso()
            .map_or(Duration::ZERO, |sso| sso.token_max_lifetime);
        let is_renewed =
            (self.sign_on_of(name)?).is_some_and(|known| !known.body.refresh_token.is_empty());
        Ok(if is_renewed {
            longest
        } else {
            longest.min(Duration::from_millis(UNCONFIRMED_MS))
        })
    }

    /// Applies the provider's last answer to a session or personal token, and returns the time until which the result
    /// holds. The logins of other sources are left as they are.
    pub(crate) fn follow_provider(&self, login: &mut Login) -> Result<u64, AccessError> {
        let (Subject::User(name), Proof::Oidc | Proof::Token(_)) = (&login.subject, &login.proof)
        else {
            return Ok(u64::MAX);
        };
        let token = (login.token_id())
            .map(|id| log::read(&*self.log, |view| resource::get::<Tokens>(view, id)));
        let token = token.transpose()?.flatten();
        if (token.as_ref()).is_some_and(|token| token.body.owner_created != ABSENT.0) {
            return Ok(u64::MAX);
        }
        // A token from before the user's first recorded sign-on keeps its own expiry.
        let covers = |known: &Stored<SsoLogin>| {
            token
                .as_ref()
                .is_none_or(|token| token.created > known.created)
        };
        let now_ms = self.clock.unix_ms();
        if let Some(known) = self.sign_on_of(name)?.filter(covers) {
            check(&known.body, token.map(|token| token.body.issued_unix_ms), now_ms).map_err(|what| {
                AccessError::bad(format!(
                    "the single sign-on provider {what} user:{name}, whose tokens work again after a new sign-on"
                ))
            })?;
            login
                .groups
                .retain(|group| known.body.groups.iter().any(|kept| kept == group.as_str()));
        }
        Ok(now_ms + CACHE_MS)
    }

    /// Stores a sign-on, together with the refresh token among `tokens`.
    pub(crate) async fn record_sign_on(
        &self,
        name: &Name,
        groups: &[Name],
        tokens: &Value,
    ) -> Result<(), AccessError> {
        if !self.log.has_quorum()
            || !log::read(&*self.log, |view| {
                feature_level::is_active(view, CLOSED_LEVEL)
            })?
        {
            return Ok(());
        }
        let now_ms = self.clock.unix_ms();
        let known = SsoLogin {
            signed_on_unix_ms: now_ms,
            confirmed_unix_ms: now_ms,
            refresh_token: self
                .seal(name.as_str(), tokens)
                .await?
                .unwrap_or_default()
                .into(),
            groups: groups.iter().map(Name::to_string).collect(),
            is_refused: false,
        };
        self.save_sign_on(name.as_str(), known, None).await
    }

    /// Asks the provider about every user who has a session or a personal token. Only the leader may call this
    /// function, because providers revoke a refresh token that is used twice.
    pub async fn renew_sign_ons(&self) -> Result<(), AccessError> {
        let (now_ms, session_ms) = (
            self.clock.unix_ms(),
            self.options().session_lifetime.as_secs() * 1000,
        );
        let due = log::read(&*self.log, |view| in_use(view, now_ms, session_ms))?;
        let renewals = stream::iter(due).map(|known| self.renew(known));
        let outcomes: Vec<_> = renewals.buffer_unordered(RENEWALS_AT_ONCE).collect().await;
        outcomes.into_iter().collect()
    }

    async fn renew(&self, stored: Stored<SsoLogin>) -> Result<(), AccessError> {
        let (name, mut known) = (stored.name, stored.body);
        let sealed = std::mem::take(&mut known.refresh_token);
        let label = self.label(&name)?;
        // The token is unreadable after a restore or a recovery, and is then forgotten.
        if let Some(token) = self
            .sealing_key()?
            .1
            .and_then(|key| key.open(&label, &sealed))
        {
            let token = String::from_utf8_lossy(&token);
            let fields = vec![("grant_type", "refresh_token"), ("refresh_token", &*token)];
            let reply = Reply::to(self.token_request(fields).await?).await;
            let reply = reply.map_err(AccessError::Unavailable)?;
            known.is_refused = reply.is_invalid_grant();
            if known.is_refused {
                tracing::info!(
                    user = name,
                    "suspended the sessions and tokens of a user whom the provider no longer confirms"
                );
            } else {
                let tokens = reply.json().map_err(AccessError::Unavailable)?;
                known.refresh_token = self.seal(&name, &tokens).await?.map_or(sealed, Into::into);
                known.confirmed_unix_ms = self.clock.unix_ms();
                // A provider need not send an ID token again. The user then keeps the groups of the last answer.
                known.groups = self.current_groups(&tokens).await.unwrap_or(known.groups);
            }
        }
        self.save_sign_on(&name, known, Some(stored.revision)).await
    }

    async fn current_groups(&self, tokens: &Value) -> Result<Vec<String>, AccessError> {
        let mut claims = self.id_claims(tokens).await?;
        self.complete_claims(&mut claims, tokens).await?;
        let groups =
            self.groups_with_grants(&sso::groups(&claims, &self.sources().sso()?.groups_claim))?;
        Ok(groups.iter().map(Name::to_string).collect())
    }

    /// Writes the record. If `expected` is outdated, the user has signed on meanwhile, and that record stays.
    async fn save_sign_on(
        &self,
        name: &str,
        known: SsoLogin,
        expected: Option<LogIndex>,
    ) -> Result<(), AccessError> {
        let put = resource::put::<SsoLogins>(name, known, expected).map_err(AccessError::bad)?;
        let deadline = runtime::now() + WRITE_TIMEOUT;
        let outcome = self.log.propose(put, "", deadline).await?;
        Ok(self
            .log
            .wait_applied(outcome.index, deadline)
            .await
            .map(drop)?)
    }

    /// Returns the associated data of a user's refresh token. It has the cluster ID, so that a restored copy cannot
    /// spend the tokens of the original cluster.
    fn label(&self, name: &str) -> Result<String, AccessError> {
        Ok(format!("{}/{name}", self.cluster_id()?))
    }

    fn sealing_key(&self) -> Result<(LogIndex, Option<SealingKey>), AccessError> {
        let slot = self.vault.get(KEY)?;
        let secret = slot
            .value
            .and_then(|text| ClusterSecret::parse(str::from_utf8(&text).ok()?).ok());
        Ok((
            slot.revision,
            secret.and_then(|secret| secret.sealing_keys().pop()),
        ))
    }

    /// Encrypts the refresh token among `tokens`, or returns `None` if there is none.
    async fn seal(&self, name: &str, tokens: &Value) -> Result<Option<Vec<u8>>, AccessError> {
        let Some(token) = tokens["refresh_token"]
            .as_str()
            .filter(|token| !token.is_empty())
        else {
            return Ok(None);
        };
        let (revision, mut key) = self.sealing_key()?;
        if key.is_none() {
            let secret = ClusterSecret::generate();
            self.vault
                .put(KEY, secret.to_text().as_bytes(), revision, "")
                .await?;
            key = secret.sealing_keys().pop();
        }
        let label = self.label(name)?;
        let sealed = key
            .map(|key| key.seal(&label, token.as_bytes()))
            .transpose();
        sealed.map_err(|error| AccessError::Unavailable(error.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_outlasts_an_outage_of_a_day_but_no_refusal() {
        let known = SsoLogin {
            confirmed_unix_ms: 1000,
            ..SsoLogin::default()
        };
        for (issued_ms, now_ms, expected) in [
            (Some(0), UNCONFIRMED_MS + 999, true),
            (Some(0), UNCONFIRMED_MS + 1000, false),
            (Some(2000), UNCONFIRMED_MS + 1999, true),
            (None, 2 * UNCONFIRMED_MS, true),
        ] {
            assert_eq!(
                check(&known, issued_ms, now_ms).is_ok(),
                expected,
                "{issued_ms:?} {now_ms}"
            );
        }
        let refused = SsoLogin {
            is_refused: true,
            ..known
        };
        assert!(check(&refused, None, 1000).is_err() && check(&refused, Some(1000), 1000).is_err());
    }
}
