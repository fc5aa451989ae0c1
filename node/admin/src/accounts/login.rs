//! The server side of `clusterctl login`, which exchanges a password for a token.

use std::collections::BTreeSet;

use access::SESSION_PREFIX;
use access::kinds::Tokens;
use metadata::resource;
use proto::admin::{CreateTokenRequest, LoginReply, LogoutReply, WhoAmIReply};

use crate::accounts::tokens;
use crate::{Admin, AdminError, Principal, Result};

const LIFETIME_MS: u64 = 30 * 86_400_000;

impl Principal {
    /// Returns the principal's name and administrative rights. Fails with `LoginRequired` for an anonymous session.
    pub fn describe(&self) -> Result<WhoAmIReply> {
        if self.session().is_some_and(access::Session::is_anonymous) {
            return Err(AdminError::LoginRequired);
        }
        let rules = self.session().into_iter().flat_map(access::Session::rules);
        let roles = rules.map(|rule| format!("{} on {}", rule.role, rule.repositories.as_str()));
        Ok(WhoAmIReply {
            roles: Vec::from_iter(BTreeSet::from_iter(roles)),
            principal: self.name().to_owned(),
            is_admin: self.authorize().is_ok(),
            owns: self.teams(),
            is_auditor: self.is_auditor(),
            ..WhoAmIReply::default()
        })
    }
}

impl Admin {
    /// Issues a credential for later requests. A local user gets a stored token, which `token list` shows. A user from
    /// another login source gets a session like those of the web UI. A caller who authenticated with a stored token
    /// gets no new credential.
    #[crate::boxed]
    pub async fn login(&self, principal: &Principal) -> Result<LoginReply> {
        let mut reply = LoginReply {
            principal: principal.describe()?.principal,
            ..LoginReply::default()
        };
        let Some(session) = principal
            .session()
            .filter(|session| session.token_id().is_none())
        else {
            return Ok(reply);
        };
        let is_local = session.id().is_none()
            && session
                .person()
                .is_some_and(|person| person.oidc_groups.is_none());
        if is_local {
            let request = CreateTokenRequest {
                owner: reply.principal.clone(),
                lifetime_ms: LIFETIME_MS,
                description: "clusterctl login".to_owned(),
                ..CreateTokenRequest::default()
            };
            let created = self.issue(principal, request, true).await?;
            (reply.token, reply.expires_unix_ms) = (created.token, created.expires_unix_ms);
        } else {
            let issued = self
                .access
                .start_session(session)
                .map_err(|error| match error {
                    access::AccessError::BadCredentials(reason) => AdminError::Forbidden(reason),
                    error => error.into(),
                })?;
            reply.token = format!("{SESSION_PREFIX}{}", issued.token);
            reply.expires_unix_ms = (issued.issued_at + issued.lifetime.as_secs()) * 1000;
        }
        Ok(reply)
    }

    /// Revokes the caller's session, or their token if [`Admin::login`] issued it. Other tokens are not revoked,
    /// because they may be in use elsewhere.
    #[crate::boxed]
    pub async fn end_login(&self, principal: &Principal) -> Result<LogoutReply> {
        principal.describe()?;
        if principal
            .session()
            .is_some_and(|session| session.id().is_some())
        {
            return self
                .logout(principal)
                .await
                .map(|()| LogoutReply { is_revoked: true });
        }
        let ended = self.change_unchecked(principal, |view| {
            Ok(Vec::from_iter(
                tokens::login_token(view, principal)?
                    .as_ref()
                    .map(resource::delete_stored::<Tokens>),
            )
            .into())
        });
        Ok(LogoutReply {
            is_revoked: ended.await?.changed > 0,
        })
    }
}
