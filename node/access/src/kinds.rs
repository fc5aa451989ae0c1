//! The resource kinds that store accounts and permissions in the replicated state.

use bytes::Bytes;
use metadata::feature_level::{AUDITORS_LEVEL, CLOSED_LEVEL};
use metadata::resource::{self, Invalid, Kind, Stored};
use metadata::view::{MetadataView, ViewError};
use proto::resource as pb;

use crate::limit::TokenLimit;
use crate::policy::{AUDITOR, Role, Rule};
use crate::subject::{Name, Subject};
use crate::{oidc, password};

const DESCRIPTION_MAX_BYTES: usize = 256;

/// The local users, keyed by name.
pub struct Users;
/// The robot accounts, keyed by name.
pub struct Robots;
/// The personal and robot tokens, keyed by token ID.
pub struct Tokens;
/// The grants, keyed by the string that [`Rule::name`] returns.
pub struct Grants;
/// The memberships of local groups, keyed by the string that [`Memberships::name`] returns.
pub struct Memberships;

/// Browser sessions that were logged out, keyed by session ID. An ID starts with the session's expiry time.
pub struct Logouts;

metadata::plain_kind! {
    /// Records of removed users, keyed by name. A record revokes the logins that the user made through an external
    /// source, such as LDAP, before the removal.
    pub Removals(pb::UserRemoval) = "user-removal"
}
metadata::plain_kind! {
    /// The removed users who are locked out, keyed by name. These users may not log in with htpasswd, LDAP or a client
    /// certificate.
    pub Locks(pb::UserLock) = "user-lock"
}
metadata::plain_kind! {
    /// Maps each single sign-on user name to the account at the identity provider that owns the name.
    pub SsoIdentities(pb::SsoIdentity) = "sso-identity",
    fn summary(body: &pb::SsoIdentity) -> String {
        format!("{} at {}", body.subject, body.issuer)
    }
}

metadata::plain_kind! {
    /// The time at which each token was last used, keyed by token ID.
    pub TokenUses(pb::TokenUse) = "token-use", const IS_BOOKKEEPING: bool = true;
}
metadata::plain_kind! {
    /// Each user's last login, keyed by user name.
    pub LastLogins(pb::LastLogin) = "last-login",
    const IS_BOOKKEEPING: bool = true;
    const FEATURE_LEVEL: u32 = metadata::feature_level::FIGURES_LEVEL;
}
metadata::plain_kind! {
    /// Disabled accounts, keyed by subject, such as `user:alice`.
    pub Disabled(pb::DisabledAccount) = "disabled"
}
metadata::plain_kind! {
    /// The requirements for new passwords.
    pub PasswordPolicy(pb::PasswordPolicy) = "password-policy",
    fn summary(body: &pb::PasswordPolicy) -> String {
        format!("at least {} characters", body.min_length)
    }
}

/// What the single sign-on provider last said about each user, keyed by name.
pub(crate) struct SsoLogins;

impl Kind for SsoLogins {
    type Body = pb::SsoLogin;
    const NAME: &'static str = "sso-login";
    const FEATURE_LEVEL: u32 = CLOSED_LEVEL;
    const IS_BOOKKEEPING: bool = true;

    fn redact(_: pb::SsoLogin) -> pb::SsoLogin {
        pb::SsoLogin::default()
    }
}

impl Kind for Logouts {
    type Body = pb::Logout;
    const NAME: &'static str = "logout";

    fn redact(body: pb::Logout) -> pb::Logout {
        body
    }
}

impl Kind for Users {
    type Body = pb::User;
    const NAME: &'static str = "user";

    fn validate(name: &str, body: &pb::User) -> Result<(), Invalid> {
        is_named(name, Name::account(name)?.as_str())?;
        password::check_hash(&body.password_hash)
    }

    fn redact(_: pb::User) -> pb::User {
        pb::User::default()
    }
}

impl Kind for Robots {
    type Body = pb::Robot;
    const NAME: &'static str = "robot";

    fn validate(name: &str, body: &pb::Robot) -> Result<(), Invalid> {
        is_named(name, Name::account(name)?.as_str())?;
        check_description(&body.description)?;
        if !body.team.is_empty() {
            body.team.parse::<metadata::pattern::RepositoryPattern>()?;
        }
        body.oidc.iter().try_for_each(oidc::validate)
    }

    fn team(body: &pb::Robot) -> &str {
        &body.team
    }

    fn redact(body: pb::Robot) -> pb::Robot {
        body
    }

    fn summary(body: &pb::Robot) -> String {
        let trusted = body.oidc.iter().map(|trust| {
            let claims = trust.claims.iter();
            let claims = claims.map(|claim| format!(" {}={}", claim.name, claim.pattern));
            let claims: String = claims.collect();
            format!("trusts {} for {}:{claims}", trust.issuer, trust.audience)
        });
        trusted.collect()
    }
}

impl Kind for Tokens {
    type Body = pb::AccessToken;
    const NAME: &'static str = "token";

    fn validate(_name: &str, body: &pb::AccessToken) -> Result<(), Invalid> {
        Subject::account(&body.owner)?;
        TokenLimit::of(body)?;
        check_description(&body.description)
    }

    fn team(body: &pb::AccessToken) -> &str {
        &body.team
    }

    fn redact(body: pb::AccessToken) -> pb::AccessToken {
        pb::AccessToken {
            sha256: Bytes::new(),
            ..body
        }
    }

    fn summary(body: &pb::AccessToken) -> String {
        format!("for {}", body.owner)
    }
}

impl Grants {
    /// Parses a grant from the three arguments of `clusterctl grant add`. Unlike [`Rule::parse`], this also accepts the role
    /// `auditor`.
    pub fn parse(subject: &str, role: &str, repositories: &str) -> Result<pb::Grant, Invalid> {
        if !role.eq_ignore_ascii_case(AUDITOR) {
            role.parse::<Role>().map_err(|_| {
                Invalid(format!(
                    "unknown role {role:?}: use pull, create, push, maintain, owner, admin or {AUDITOR}"
                ))
            })?;
            return Ok(Rule::parse(subject, role, repositories)?.grant());
        }
        let subject = Subject::parse(subject)?;
        if subject == Subject::Anonymous {
            return Err(Invalid(format!("anonymous cannot be an {AUDITOR}")));
        } else if repositories != "*" {
            return Err(Invalid(format!(
                "the role {AUDITOR} applies to the whole registry, so its pattern must be '*'"
            )));
        }
        Ok(pb::Grant {
            subject: subject.to_string(),
            role: AUDITOR.to_owned(),
            repositories: repositories.to_owned(),
            by_owner: false,
        })
    }

    /// Returns the key under which a grant is stored.
    pub fn name(grant: &pb::Grant) -> String {
        format!("{}:{}:{}", grant.subject, grant.role, grant.repositories)
    }

    /// Returns an error if a new grant would give the `owner` or `admin` role to anonymous users.
    pub fn check_new(grant: &pb::Grant) -> Result<(), Invalid> {
        Rule::of(grant).iter().try_for_each(Rule::check_new)
    }

    /// Returns the grants made directly to `subject`, excluding grants to its groups.
    pub fn of(
        view: &dyn MetadataView,
        subject: &Subject,
    ) -> Result<Vec<Stored<pb::Grant>>, ViewError> {
        let (mut grants, name) = (
            resource::list::<Grants>(view, &subject.prefix(), None, usize::MAX)?,
            subject.to_string(),
        );
        grants.retain(|grant| grant.body.subject == name);
        Ok(grants)
    }
}

impl Kind for Grants {
    type Body = pb::Grant;
    const NAME: &'static str = "grant";

    fn validate(name: &str, body: &pb::Grant) -> Result<(), Invalid> {
        let parsed = Grants::parse(&body.subject, &body.role, &body.repositories)?;
        is_named(name, &Grants::name(&parsed))
    }

    fn feature_level(body: &pb::Grant) -> u32 {
        if body.role == AUDITOR {
            AUDITORS_LEVEL
        } else {
            Self::FEATURE_LEVEL
        }
    }

    fn redact(body: pb::Grant) -> pb::Grant {
        body
    }
}

impl Memberships {
    /// Returns the key of a membership. The key starts with the member, so that one prefix scan finds all of a caller's
    /// groups.
    pub fn name(member: &Subject, group: &Name) -> String {
        format!("{}{group}", member.prefix())
    }
}

impl Kind for Memberships {
    type Body = pb::Membership;
    const NAME: &'static str = "membership";

    fn validate(name: &str, body: &pb::Membership) -> Result<(), Invalid> {
        let (member, group) = (Subject::account(&body.member)?, Name::group(&body.group)?);
        is_named(name, &Memberships::name(&member, &group))
    }

    fn redact(body: pb::Membership) -> pb::Membership {
        body
    }
}

fn is_named(name: &str, expected: &str) -> Result<(), Invalid> {
    if name == expected {
        Ok(())
    } else {
        Err(Invalid(format!("the name must be {expected:?}")))
    }
}

fn check_description(text: &str) -> Result<(), Invalid> {
    if text.len() > DESCRIPTION_MAX_BYTES || text.chars().any(char::is_control) {
        return Err(Invalid(format!(
            "the description is too long or has control characters; use one line of at most \
             {DESCRIPTION_MAX_BYTES} bytes"
        )));
    }
    Ok(())
}
