//! What users do for themselves: their tokens, and logging out.

use std::time::Duration;

use access::kinds::{Logouts, Tokens};
use metadata::resource::{self, Invalid};
use metadata::view::MetadataView;
use proto::resource::{AccessToken, Logout};
use runtime::Clock;
use serde::Serialize;
use utoipa::ToSchema;

use crate::{Admin, AdminError, PAGE, Principal, Result};

/// Tokens that one user may make for themselves.
const OWN_TOKENS_MAX: usize = 100;
/// Each logout clears more than it adds.
const LOGOUTS_CLEARED: usize = 8;

/// A personal or robot token, without its secret.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct ListedToken {
    /// Names it for revocation.
    pub id: String,
    /// `user:NAME` or `robot:NAME`.
    pub owner: String,
    /// What it is for.
    pub description: String,
    /// Absent: never.
    pub expires_unix_ms: Option<u64>,
}

/// Administrators manage every token, and users their own.
pub(crate) fn manages_tokens(principal: &Principal) -> Result<impl Fn(&AccessToken) -> bool> {
    let is_admin = match principal.authorize() {
        Err(error) if principal.person().is_none() => return Err(error),
        authorized => authorized.is_ok(),
    };
    Ok(move |token: &AccessToken| is_admin || token.owner == principal.name())
}

pub(crate) fn check_room(view: &dyn MetadataView, owner: &str) -> Result<()> {
    let all = resource::list::<Tokens>(view, "", None, usize::MAX)?;
    if all.iter().filter(|token| token.body.owner == owner).count() >= OWN_TOKENS_MAX {
        return Err(AdminError::Precondition(format!(
            "{owner} has {OWN_TOKENS_MAX} tokens; revoke one first"
        )));
    }
    Ok(())
}

impl Admin {
    /// A page of the tokens that the principal manages, after the ID `after`.
    pub async fn tokens(
        &self,
        principal: &Principal,
        after: Option<&str>,
    ) -> Result<Vec<ListedToken>> {
        self.tokens_where(after, manages_tokens(principal)?).await
    }

    /// The principal's own tokens.
    pub async fn own_tokens(&self, principal: &Principal) -> Result<Vec<ListedToken>> {
        let manages = manages_tokens(principal)?;
        self.tokens_where(None, |token| {
            manages(token) && token.owner == principal.name()
        })
        .await
    }

    async fn tokens_where(
        &self,
        after: Option<&str>,
        manages: impl Fn(&AccessToken) -> bool,
    ) -> Result<Vec<ListedToken>> {
        let all = self
            .read_unchecked(|view| Ok(resource::list::<Tokens>(view, "", after, usize::MAX)?))
            .await?;
        let managed = all
            .into_iter()
            .filter(|token| manages(&token.body))
            .take(PAGE);
        Ok(managed
            .map(|token| ListedToken {
                id: token.name,
                owner: token.body.owner,
                description: token.body.description,
                expires_unix_ms: Some(token.body.expires_unix_ms).filter(|ms| *ms > 0),
            })
            .collect())
    }

    pub(crate) fn check_oidc_lifetime(&self, lifetime: Option<Duration>) -> Result<()> {
        let longest = self
            .access
            .options()
            .sso
            .as_ref()
            .map_or(Duration::ZERO, |sso| sso.token_max_lifetime);
        if lifetime.is_some_and(|lifetime| lifetime <= longest) {
            return Ok(());
        }
        Err(Invalid(format!(
            "a token of an OIDC user lives at most {} hours",
            longest.as_secs() / 3600
        ))
        .into())
    }

    /// Ends the principal's browser session on every node.
    pub async fn logout(&self, principal: &Principal) -> Result<()> {
        let Some(id) = principal.session().and_then(|session| session.id()) else {
            return Ok(());
        };
        let now_ms = Clock::system().unix_ms();
        let ended = self.change_unchecked(principal, |view| {
            let oldest = resource::list::<Logouts>(view, "", None, LOGOUTS_CLEARED)?.into_iter();
            let obsolete = oldest.filter(|logout| Logouts::is_obsolete(&logout.name, now_ms));
            let deletes = obsolete.map(|logout| resource::delete::<Logouts>(&logout.name, None));
            let put = resource::put::<Logouts>(
                id,
                Logout {
                    subject: principal.name().to_owned(),
                },
                None,
            )?;
            Ok(Vec::from_iter(deletes.chain([put])).into())
        });
        ended.await.map(drop)
    }
}
