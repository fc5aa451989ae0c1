//! Local users, robots and their tokens.

use std::time::Duration;

use access::htpasswd::Htpasswd;
use access::kinds::{Locks, Robots, Tokens, Users};
use access::{Access, Name, Subject, personal};
use metadata::command::Command;
use metadata::resource::{self, ABSENT, Invalid, Kind};
use metadata::view::MetadataView;
use proto::resource as pb;
use runtime::Clock;

use crate::change::Plan;
use crate::{Admin, AdminError, Change, Principal, Result};

const LIFETIME_MAX: Duration = Duration::from_secs(100 * 366 * 86_400);

/// A new token, the only time that it is known.
pub struct CreatedToken {
    /// Names it in lists and for revocation.
    pub id: String,
    /// The secret.
    pub token: String,
    /// In Unix milliseconds; 0: never.
    pub expires_unix_ms: u64,
}

impl Admin {
    /// Creates a local user.
    pub async fn add_user(
        &self,
        principal: &Principal,
        name: &str,
        password: String,
    ) -> Result<Change> {
        self.put_user(principal, name, password, false).await
    }

    /// Changes a password. Bearer tokens from the old one end; personal tokens stay.
    pub async fn set_password(
        &self,
        principal: &Principal,
        name: &str,
        password: String,
    ) -> Result<Change> {
        self.put_user(principal, name, password, true).await
    }

    async fn put_user(
        &self,
        principal: &Principal,
        name: &str,
        password: String,
        exists: bool,
    ) -> Result<Change> {
        let name = Name::account(name)?;
        // Users change their own with the old password itself, not with a session that may have been left open.
        let is_own = principal
            .person()
            .is_some_and(|person| *person.name == name && person.oidc_groups.is_none());
        if !(exists
            && is_own
            && principal
                .session()
                .is_some_and(|session| session.id().is_none()))
        {
            principal.authorize()?;
        }
        Access::check_password(&password)?;
        let password_hash = self.access.hash_password(password).await?;
        self.change_unchecked(principal, |view| {
            let subject = Subject::User(name.clone()).to_string();
            let expected = match (resource::get::<Users>(view, name.as_str())?, exists) {
                (Some(user), true) => user.revision,
                (None, false) => ABSENT,
                (Some(_), false) => return Err(AdminError::Exists(subject)),
                (None, true) => return Err(AdminError::NotFound(subject)),
            };
            Ok(vec![resource::put::<Users>(
                name.as_str(),
                pb::User { password_hash },
                Some(expected),
            )?]
            .into())
        })
        .await
    }

    /// Creates local users from an htpasswd file. Existing users keep their passwords, and locked names stay out.
    pub async fn import_users(&self, principal: &Principal, htpasswd: &[u8]) -> Result<Change> {
        let file = Htpasswd::parse(htpasswd)?;
        self.change(principal, |view| {
            let mut plan = Plan {
                warnings: file.warnings,
                ..Plan::default()
            };
            for (name, password_hash) in file.users {
                let user = pb::User { password_hash };
                match resource::get::<Users>(view, name.as_str())? {
                    None if resource::get::<Locks>(view, name.as_str())?.is_some() => plan.warnings.push(format!(
                        "user {name} was removed and is not imported; to let them in again, first run `clusterctl user unlock {name}`"
                    )),
                    None => plan.commands.push(resource::put::<Users>(
                        name.as_str(),
                        user,
                        Some(ABSENT),
                    )?),
                    Some(stored) if stored.body == user => {}
                    Some(_) => plan
                        .warnings
                        .push(format!("user {name} exists and keeps the current password")),
                }
            }
            Ok(plan)
        })
        .await
    }

    /// Creates a robot. With `replace` an existing one is changed, and keeps its grants and tokens.
    pub async fn add_robot(
        &self,
        principal: &Principal,
        name: &str,
        robot: pb::Robot,
        replace: bool,
    ) -> Result<Change> {
        let name = Name::account(name)?;
        self.change(principal, |view| {
            let put = resource::put::<Robots>(name.as_str(), robot, (!replace).then_some(ABSENT))?;
            let subject = Subject::Robot(name);
            match subject.created(view)? {
                Some(_) if !replace => Err(AdminError::Exists(subject.to_string())),
                _ => Ok(vec![put].into()),
            }
        })
        .await
    }

    /// Creates a token for a local user or a robot; `None` never expires. Users, also those of OIDC, make their own.
    pub async fn create_token(
        &self,
        principal: &Principal,
        owner: &str,
        lifetime: Option<Duration>,
        description: String,
    ) -> Result<CreatedToken> {
        if !principal.is_known() {
            principal.authorize()?;
        }
        let owner = Subject::account(owner)?;
        let person = principal
            .person()
            .filter(|_| principal.name() == owner.to_string());
        if person.is_none() {
            principal.authorize()?;
        }
        let oidc_groups = person.and_then(|person| person.oidc_groups);
        if oidc_groups.is_some() {
            self.check_oidc_lifetime(lifetime)?;
        }
        if lifetime.is_some_and(|lifetime| lifetime > LIFETIME_MAX) {
            return Err(
                Invalid("a token lives at most 100 years, or never expires".to_owned()).into(),
            );
        }
        let lifetime_ms = lifetime.and_then(|lifetime| u64::try_from(lifetime.as_millis()).ok());
        let expires_unix_ms = lifetime_ms.map_or(0, |ms| Clock::system().unix_ms() + ms);
        let new = personal::generate();
        self.change_unchecked(principal, |view| {
            if person.is_some() {
                crate::self_service::check_room(view, principal.name())?;
            }
            let created = owner.created(view)?.or(oidc_groups.map(|_| ABSENT));
            let created = created
                .ok_or_else(|| AdminError::NotFound(format!("the local account {owner}")))?;
            let token = pb::AccessToken {
                owner: owner.to_string(),
                owner_created: created.0,
                sha256: new.sha256,
                expires_unix_ms,
                description,
                groups: oidc_groups
                    .unwrap_or_default()
                    .iter()
                    .map(Name::to_string)
                    .collect(),
            };
            Ok(vec![resource::put::<Tokens>(&new.id, token, Some(ABSENT))?].into())
        })
        .await?;
        Ok(CreatedToken {
            id: new.id,
            token: new.token,
            expires_unix_ms,
        })
    }

    /// Revokes a token by its ID or by itself, and the bearer tokens that were issued for it.
    pub async fn revoke_token(&self, principal: &Principal, id: &str) -> Result<Change> {
        let id = personal::id_of(id).unwrap_or(id);
        let manages = crate::self_service::manages_tokens(principal)?;
        self.change_unchecked(principal, |view| match resource::get::<Tokens>(view, id)? {
            Some(token) if manages(&token.body) => {
                Ok(vec![resource::delete::<Tokens>(id, None)].into())
            }
            _ => Err(AdminError::NotFound("a token with this ID".to_owned())),
        })
        .await
    }
}

/// Commands that delete the chosen resources among those under a prefix.
pub(crate) fn deletions<K: Kind>(
    view: &dyn MetadataView,
    prefix: &str,
    is_chosen: impl Fn(&K::Body) -> bool,
) -> Result<Vec<Command>> {
    let all = resource::list::<K>(view, prefix, None, usize::MAX)?;
    let chosen = all.iter().filter(|stored| is_chosen(&stored.body));
    Ok(chosen
        .map(|stored| resource::delete::<K>(&stored.name, None))
        .collect())
}
