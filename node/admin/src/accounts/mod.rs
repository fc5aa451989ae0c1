//! Local users and robots. The submodules manage logins, tokens and permissions.

pub(crate) mod auth;
pub(crate) mod grants;
pub(crate) mod last_admin;
pub(crate) mod listing;
pub(crate) mod login;
pub(crate) mod removal;
pub(crate) mod repository_access;
pub(crate) mod self_service;
pub(crate) mod tokens;
pub(crate) mod typos;

use access::htpasswd::Htpasswd;
use access::kinds::{Locks, PasswordPolicy, Robots, SsoIdentities, Tokens, Users};
use access::{Access, Name, Subject};
use metadata::command::Command;
use metadata::resource::{self, ABSENT, Invalid, Kind, SINGLETON, Stored};
use metadata::view::MetadataView;
use proto::resource as pb;

use crate::change::Proposal;
use crate::teams::Authority;
use crate::{Admin, AdminError, Change, PAGE, Principal, Result};

impl Admin {
    /// Creates a local user.
    #[crate::boxed]
    pub async fn add_user(
        &self,
        principal: &Principal,
        name: &str,
        password: String,
    ) -> Result<Change> {
        self.put_user(principal, name, password, false).await
    }

    /// Changes a user's password. This revokes the bearer tokens and logins that were obtained with the old password.
    /// Personal tokens stay valid.
    #[crate::boxed]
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
        // Users may change their own password only if they authenticate with the old one. A browser session is not
        // enough, because it may have been left open.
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
        let length = password.chars().count();
        let password_hash = self.access.hash_password(password).await?;
        self.change_unchecked(principal, |view| {
            let least = resource::get::<PasswordPolicy>(view, SINGLETON)?
                .map_or(access::PASSWORD_MIN_LENGTH, |policy| policy.body.min_length);
            // The initial admin password from the configuration is exempt from the minimum length. Rejecting that
            // password would keep the node from serving requests.
            if length < least as usize && !matches!(principal, Principal::Cluster) {
                return Err(
                    Invalid(format!("a password needs at least {least} characters")).into(),
                );
            }
            let subject = Subject::User(name.clone()).to_string();
            let expected = match (resource::get::<Users>(view, name.as_str())?, exists) {
                (Some(user), true) => user.revision,
                (None, false) => ABSENT,
                (Some(_), false) => return Err(AdminError::Exists(subject)),
                (None, true) => return Err(AdminError::NotFound(subject)),
            };
            let logins =
                deletions::<Tokens>(view, "", |token| token.is_login && token.owner == subject)?;
            let last =
                resource::put::<Users>(name.as_str(), pb::User { password_hash }, Some(expected))?;
            Ok(Proposal {
                last: Some(last),
                ..logins.into()
            })
        })
        .await
    }

    /// Creates local users from an htpasswd file. Existing users keep their passwords. Users that were removed and
    /// locked out are not imported.
    #[crate::boxed]
    pub async fn import_users(&self, principal: &Principal, htpasswd: &[u8]) -> Result<Change> {
        let file = Htpasswd::parse(htpasswd)?;
        self.change(principal, |view| {
            let mut plan = Proposal {
                warnings: crate::plan::hints(file.warnings),
                ..Proposal::default()
            };
            for (name, password_hash) in file.users {
                let user = pb::User { password_hash };
                match resource::get::<Users>(view, name.as_str())? {
                    None if resource::get::<Locks>(view, name.as_str())?.is_some() => plan.hint([format!(
                        "user {name} was removed and is not imported; to let them in again, first run `clusterctl user unlock {}`", name.quoted()
                    )]),
                    None => plan.commands.push(resource::put::<Users>(
                        name.as_str(),
                        user,
                        Some(ABSENT),
                    )?),
                    Some(stored) if stored.body == user => {}
                    Some(_) => plan.hint([format!("user {name} exists and keeps the current password")]),
                }
            }
            Ok(plan)
        })
        .await
    }

    /// Gives a user name to the account at the single sign-on provider whose `sub` claim is `subject`.
    #[crate::boxed]
    pub async fn bind_user(
        &self,
        principal: &Principal,
        name: &str,
        subject: String,
    ) -> Result<Change> {
        let (user, identity) = (Name::user(name)?, self.access.sso_identity(subject)?);
        self.change(principal, |view| {
            if Subject::User(user.clone()).created(view)?.is_some() || self.access.is_in_htpasswd(&user) {
                return Err(AdminError::Precondition(format!(
                    "user:{user} is a local or htpasswd user, who cannot use single sign-on"
                )));
            }
            match resource::get::<SsoIdentities>(view, user.as_str())? {
                None => Ok(vec![resource::put::<SsoIdentities>(user.as_str(), identity, Some(ABSENT))?].into()),
                Some(bound) if bound.body == identity => Ok(Proposal::default()),
                Some(_) => Err(AdminError::Precondition(format!(
                    "user:{user} belongs to another account at the provider; run `clusterctl user unbind {}` first",
                    user.quoted()
                ))),
            }
        })
        .await
    }

    /// Creates a robot account. If `replace` is true and the robot exists, it is updated and keeps its grants and
    /// tokens.
    #[crate::boxed]
    pub async fn add_robot(
        &self,
        principal: &Principal,
        name: &str,
        mut robot: pb::Robot,
        replace: bool,
    ) -> Result<Change> {
        let name = Name::account(name)?;
        let authority = principal.authority()?;
        self.change_unchecked(principal, |view| {
            authority.admit::<Robots>(view, name.as_str(), &mut robot)?;
            let expected = match resource::get::<Robots>(view, name.as_str())? {
                Some(_) if !replace => {
                    return Err(AdminError::Exists(Subject::Robot(name).to_string()));
                }
                Some(stored) => {
                    let (review, old) = (&self.review, stored.body);
                    if robot.team.is_empty() && !review.is_given("team") {
                        robot.team = old.team;
                    }
                    review.keep("description", &mut robot.description, &old.description);
                    if let Some((new, old)) = robot.oidc.as_mut().zip(old.oidc)
                        && new.issuer == old.issuer
                    {
                        review.keep("jwks_file", &mut new.jwks, &old.jwks);
                    }
                    stored.revision
                }
                None => {
                    authority.check_room::<Robots>(view, 1)?;
                    ABSENT
                }
            };
            let put = resource::put::<Robots>(name.as_str(), robot, Some(expected))?;
            Ok(Proposal::from(vec![put]).replacing())
        })
        .await
    }

    /// Returns one page of the robots that the principal manages, starting after the name `after`. The flag beside each
    /// robot is true if the robot is disabled.
    #[crate::boxed]
    pub async fn robots(
        &self,
        principal: &Principal,
        after: Option<&str>,
    ) -> Result<Vec<(Stored<pb::Robot>, bool)>> {
        let authority = principal.visibility()?;
        self.read_unchecked(|view| robots_of(view, &authority, after))
            .await
    }
}

pub(crate) fn robots_of(
    view: &dyn MetadataView,
    authority: &Authority,
    after: Option<&str>,
) -> Result<Vec<(Stored<pb::Robot>, bool)>> {
    let with_state = |robot: Stored<pb::Robot>| {
        let is_disabled = Subject::Robot(Name::account(&robot.name)?).is_disabled(view)?;
        Ok((robot, is_disabled))
    };
    authority
        .list::<Robots>(view, after, PAGE)?
        .into_iter()
        .map(with_state)
        .collect()
}

/// Returns a delete command for each resource whose name starts with `prefix` and for which `is_chosen` is true.
pub(crate) fn deletions<K: Kind>(
    view: &dyn MetadataView,
    prefix: &str,
    is_chosen: impl Fn(&K::Body) -> bool,
) -> Result<Vec<Command>> {
    let all = resource::list::<K>(view, prefix, None, usize::MAX)?;
    let chosen = all.iter().filter(|stored| is_chosen(&stored.body));
    Ok(chosen.map(resource::delete_stored::<K>).collect())
}
