//! Issues and verifies bearer tokens. They are HS256 JWTs, and their signing keys are replicated, so that every node
//! accepts the tokens of every other node.

use std::time::Duration;

use bytes::Bytes;
use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey, Header, Validation};
use metadata::ids::{LogIndex, LogTime};
use metadata::{log, query};
use prost::Message as _;
use proto::resource::TokenKeys;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::authenticate::{Access, Mode};
use crate::error::AccessError;
use crate::kinds::Grants;
use crate::login::{Login, Proof};
use crate::scope::Scope;
use crate::session::Session;
use crate::subject::{Name, Subject};
use crate::vault::VaultError;

const KEYS: &str = "token-keys";
/// The index of the signing key in the key list, which is ordered next, current, previous. The next key is distributed
/// in advance, so that a node that has not yet applied a rotation can still verify new tokens.
const SIGNING: usize = 1;
/// The interval between rotations of the signing key, measured on the cluster's replicated clock. It is longer than any
/// token's lifetime.
const ROTATE_AFTER_MS: u64 = 24 * 3_600_000;
const ISSUER: &str = "argosy";

#[derive(Serialize, Deserialize)]
struct Claims {
    iss: String,
    /// The cluster ID. A cluster that was restored from a backup has the same signing keys as the original cluster, so
    /// only this claim distinguishes the tokens of the two clusters.
    aud: String,
    sub: String,
    iat: u64,
    exp: u64,
    access: Vec<Scope>,
    proof: Proof,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    groups: Vec<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    jti: Option<String>,
    /// The revision that is used to detect whether the user was removed after logging in. See [`Login::removal`].
    #[serde(default)]
    removal: u64,
    /// See [`Login::fingerprint`]. Only a session has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    fingerprint: Option<String>,
}

/// A newly issued token, as the token endpoint returns it.
pub struct IssuedToken {
    /// The JWT.
    pub token: String,
    /// The time at which the token was issued, in Unix seconds.
    pub issued_at: u64,
    /// How long the token is valid.
    pub lifetime: Duration,
    /// The requested scopes, reduced to the actions that the caller may perform.
    pub scopes: Vec<Scope>,
}

impl Access {
    /// Issues a bearer token for the `requested` scopes, leaving out the actions that the caller may not perform. Each
    /// request that uses the token is still checked against the current grants.
    pub fn issue_token(
        &self,
        session: &Session,
        requested: &[Scope],
    ) -> Result<IssuedToken, AccessError> {
        // Do not issue a bearer token in exchange for another. A user could otherwise keep renewing a token after their
        // LDAP account was deleted.
        let identity = &session.identity;
        let (Some(login), Some(permissions), None) =
            (&identity.login, &session.permissions, &identity.scopes)
        else {
            return Err(AccessError::bad(
                "a bearer token cannot be exchanged for another token",
            ));
        };
        let allowed = requested
            .iter()
            .filter_map(|scope| match scope.repository() {
                Some(repository) => Some(scope.limited_to(permissions.role(&repository)?)),
                None => scope.is_catalog().then(Scope::catalog),
            });
        self.sign(
            ISSUER,
            login,
            allowed.collect(),
            self.options().token_lifetime,
        )
    }

    pub(crate) fn sign(
        &self,
        issuer: &str,
        login: &Login,
        access: Vec<Scope>,
        lifetime: Duration,
    ) -> Result<IssuedToken, AccessError> {
        let now = self.clock.unix_ms() / 1000;
        let expires = (now + lifetime.as_secs()).min(login.expires_ms / 1000);
        let claims = Claims {
            iss: issuer.to_owned(),
            jti: login.session_id.clone(),
            removal: login.removal.0,
            fingerprint: login.session_id.as_ref().and(login.fingerprint.clone()),
            aud: self.cluster_id()?,
            sub: login.subject.to_string(),
            iat: now,
            exp: expires,
            access,
            proof: login.proof.clone(),
            groups: login.groups.iter().map(Name::to_string).collect(),
        };
        Ok(IssuedToken {
            token: self.encode(&claims)?,
            issued_at: now,
            lifetime: Duration::from_secs(expires.saturating_sub(now)),
            scopes: claims.access,
        })
    }

    /// Returns only the groups that have at least one grant. This keeps tokens small: a directory may list hundreds of
    /// groups, and proxies limit a header to 8 KiB.
    pub(crate) fn groups_with_grants(&self, groups: &[Name]) -> Result<Vec<Name>, AccessError> {
        Ok(log::read(&*self.log, |view| {
            let mut kept = Vec::new();
            for group in groups {
                if !Grants::of(view, &Subject::Group(group.clone()))?.is_empty() {
                    kept.push(group.clone());
                }
            }
            Ok(kept)
        })?)
    }

    pub(crate) fn verify_token(&self, token: &str) -> Result<(Login, Vec<Scope>), AccessError> {
        self.verify_signed(ISSUER, token)
    }

    pub(crate) fn verify_signed(
        &self,
        issuer: &str,
        token: &str,
    ) -> Result<(Login, Vec<Scope>), AccessError> {
        let claims: Claims = self
            .decode(issuer, token)?
            .ok_or_else(|| AccessError::bad("invalid bearer token"))?;
        let login = Login {
            subject: Subject::parse(&claims.sub).map_err(AccessError::bad)?,
            groups: claims
                .groups
                .iter()
                .flat_map(|group| Name::group(group))
                .collect(),
            proof: claims.proof,
            session_id: claims.jti,
            removal: LogIndex(claims.removal),
            issued_ms: claims.iat.saturating_mul(1000),
            fingerprint: claims.fingerprint,
            expires_ms: claims.exp.saturating_mul(1000),
        };
        Ok((login, claims.access))
    }

    pub(crate) fn encode(&self, claims: &impl Serialize) -> Result<String, AccessError> {
        let keys = self.token_keys()?;
        let key = keys
            .get(SIGNING)
            .and_then(|key| EncodingKey::from_secret(key).ok());
        let token = key.and_then(|key| jsonwebtoken::encode(&Header::default(), claims, &key).ok());
        token.ok_or_else(|| AccessError::Unavailable("failed to sign a token".to_owned()))
    }

    /// Returns a token's claims, or `None` unless this cluster signed the token with the given `issuer`. The caller
    /// must check the expiry time, including for cached tokens.
    pub(crate) fn decode<C: DeserializeOwned>(
        &self,
        issuer: &str,
        token: &str,
    ) -> Result<Option<C>, AccessError> {
        let mut validation = Validation::new(Algorithm::HS256);
        validation.set_issuer(&[issuer]);
        validation.set_audience(&[self.cluster_id()?]);
        validation.validate_exp = false;
        Ok(self.token_keys()?.iter().find_map(|key| {
            let key = DecodingKey::from_secret(key).ok()?;
            Some(
                jsonwebtoken::decode::<C>(token, &key, &validation)
                    .ok()?
                    .claims,
            )
        }))
    }

    pub(crate) fn cluster_id(&self) -> Result<String, AccessError> {
        let cluster = log::read(&*self.log, query::cluster)?;
        Ok(cluster
            .map(|cluster| cluster.cluster_id)
            .unwrap_or_default())
    }

    fn token_keys(&self) -> Result<Vec<Bytes>, VaultError> {
        let (_, keys) = self.stored_keys()?;
        keys.map(|keys| keys.keys)
            .ok_or_else(|| VaultError::Unreadable(KEYS.to_owned()))
    }

    fn stored_keys(&self) -> Result<(LogIndex, Option<TokenKeys>), VaultError> {
        let slot = self.vault.get(KEYS)?;
        let keys = slot
            .value
            .and_then(|value| TokenKeys::decode(value.as_slice()).ok());
        Ok((slot.revision, keys))
    }

    /// Returns an error message if authentication is enabled but this node cannot read the keys that sign and verify
    /// tokens. This happens after a restore, for example, until the leader has replaced the keys.
    pub fn token_obstacle(&self) -> Option<String> {
        let is_needed = matches!(self.mode(), Ok(Mode::Enforced));
        let error = is_needed.then(|| self.token_keys().err()).flatten()?;
        Some(format!("logins fail: {error}"))
    }

    /// Creates the signing keys if this node cannot read any, and rotates them when they are due.
    pub async fn maintain_token_keys(&self) -> Result<(), VaultError> {
        let (now, _) = log::read(&*self.log, query::time)?;
        let is_fresh = |keys: TokenKeys| now < LogTime(keys.rotated_at_ms).plus_ms(ROTATE_AFTER_MS);
        if !self.stored_keys()?.1.is_some_and(is_fresh) {
            self.rotate_token_keys(false, "").await?;
        }
        Ok(())
    }

    /// Rotates the token signing keys and returns their new revision. Tokens that were already issued stay valid unless
    /// `revoke` is set.
    pub async fn rotate_token_keys(
        &self,
        revoke: bool,
        principal: &str,
    ) -> Result<LogIndex, VaultError> {
        let (revision, stored) = self.stored_keys()?;
        let random = || Bytes::copy_from_slice(&rand::random::<[u8; 32]>());
        let kept = stored
            .filter(|_| !revoke)
            .map_or_else(|| vec![random()], |stored| stored.keys);
        let keys = TokenKeys {
            keys: [random()]
                .into_iter()
                .chain(kept)
                .take(SIGNING + 2)
                .collect(),
            rotated_at_ms: log::read(&*self.log, query::time)?.0.0,
        };
        self.vault
            .put(KEYS, &keys.encode_to_vec(), revision, principal)
            .await
    }
}
