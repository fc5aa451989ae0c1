//! Represents a successful login, and checks whether it has since been revoked.

use metadata::ids::LogIndex;
use metadata::resource;
use metadata::view::{MetadataView, ViewError};
use proto::resource::AccessToken;
use serde::{Deserialize, Serialize};

use crate::htpasswd::Htpasswd;
use crate::kinds::{Disabled, Locks, Logouts, Removals, Robots, SsoIdentities, Tokens, Users};
use crate::subject::{Name, Subject};

/// The credential with which a user logged in. Bearer tokens record it, so that revoking the credential also revokes
/// those tokens.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Proof {
    None,
    /// A local user's password or a robot's OIDC ID token. The value is the account's revision at the time of the
    /// login.
    Account(u64),
    /// A personal or robot token.
    Token(String),
    Htpasswd,
    Ldap,
    Oidc,
    Certificate,
}

#[derive(Clone, Debug)]
pub(crate) struct Login {
    pub(crate) subject: Subject,
    /// The groups reported by the login source, such as LDAP. Local groups are not included.
    pub(crate) groups: Vec<Name>,
    pub(crate) proof: Proof,
    /// When the credential expires, in Unix milliseconds.
    pub(crate) expires_ms: u64,
    /// The session ID, if this login is a browser session.
    pub(crate) session_id: Option<String>,
    /// A user name can be removed, or bound to a single sign-on account. This field is the revision of the latest such
    /// change that was known when the user logged in. If the name is removed or bound later, the login is revoked.
    pub(crate) removal: LogIndex,
    /// When the bearer or session token was issued, in Unix milliseconds. It is 0 for other credentials.
    pub(crate) issued_ms: u64,
    /// The fingerprint of the hash that the htpasswd file had for this user at the login.
    pub(crate) fingerprint: Option<String>,
}

impl Login {
    pub(crate) fn new(subject: Subject, proof: Proof) -> Login {
        Login {
            subject,
            groups: Vec::new(),
            proof,
            expires_ms: u64::MAX,
            session_id: None,
            removal: resource::ABSENT,
            issued_ms: 0,
            fingerprint: None,
        }
    }

    /// Creates a login for a user whom an external source, such as LDAP, has just authenticated.
    pub(crate) fn external(
        view: &dyn MetadataView,
        name: &Name,
        proof: Proof,
    ) -> Result<Login, ViewError> {
        Ok(Login {
            removal: removal(view, name)?,
            ..Login::new(Subject::User(name.clone()), proof)
        })
    }

    pub(crate) fn token_id(&self) -> Option<&str> {
        match &self.proof {
            Proof::Token(id) => Some(id),
            _ => None,
        }
    }

    /// Returns true if `clusterctl user remove` has locked this user out.
    pub(crate) fn is_locked(&self, view: &dyn MetadataView) -> Result<bool, ViewError> {
        match (&self.proof, &self.subject) {
            (Proof::Htpasswd | Proof::Ldap | Proof::Certificate, Subject::User(name)) => {
                // A local account with this name must have been created after the removal. If such an account exists,
                // the lock does not apply, so that the account can log in with its client certificate.
                Ok(resource::get::<Locks>(view, name.as_str())?.is_some()
                    && account(view, &self.subject)?.is_none())
            }
            _ => Ok(false),
        }
    }

    /// Returns true if the login is still valid. A login becomes invalid when its account or token is removed or
    /// changed.
    pub(crate) fn holds(
        &self,
        view: &dyn MetadataView,
        htpasswd: Option<&Htpasswd>,
    ) -> Result<bool, ViewError> {
        if let Some(id) = &self.session_id
            && resource::get::<Logouts>(view, id)?.is_some()
        {
            return Ok(false);
        }
        if let (
            Proof::Htpasswd | Proof::Ldap | Proof::Oidc | Proof::Certificate,
            Subject::User(name),
        ) = (&self.proof, &self.subject)
            && self.removal < removal(view, name)?
        {
            return Ok(false);
        }
        // Reject logins from before the user name was bound to an account at the identity provider, because they may
        // have come from a different account.
        if let (Proof::Oidc, Subject::User(name)) = (&self.proof, &self.subject)
            && resource::get::<SsoIdentities>(view, name.as_str())?
                .is_some_and(|bound| self.removal < bound.revision)
        {
            return Ok(false);
        }
        let account = account(view, &self.subject)?;
        Ok(match (&self.proof, &self.subject) {
            (Proof::None, subject) => *subject == Subject::Anonymous,
            (Proof::Account(revision), _) => account.is_some_and(|(_, now)| now.0 == *revision),
            (Proof::Token(id), _) => resource::get::<Tokens>(view, id)?.is_some_and(|token| {
                let AccessToken { owner_created, .. } = token.body;
                account.map_or(0, |(created, _)| created.0) == owner_created
            }),
            // A local user takes precedence over users of the same name in other login sources.
            (Proof::Htpasswd, Subject::User(name)) => {
                account.is_none() && htpasswd.is_none_or(|file| file.users.contains_key(name))
            }
            (Proof::Htpasswd | Proof::Ldap | Proof::Oidc, _) => account.is_none(),
            (Proof::Certificate, _) => true,
        })
    }
}

fn removal(view: &dyn MetadataView, name: &Name) -> Result<LogIndex, ViewError> {
    let stored = resource::get::<Removals>(view, name.as_str())?;
    Ok(stored.map_or(resource::ABSENT, |stored| stored.revision))
}

/// Returns the revisions at which a local user or robot was created and last changed.
pub(crate) fn account(
    view: &dyn MetadataView,
    subject: &Subject,
) -> Result<Option<(LogIndex, LogIndex)>, ViewError> {
    Ok(match subject {
        Subject::User(name) => {
            resource::get::<Users>(view, name.as_str())?.map(|user| (user.created, user.revision))
        }
        Subject::Robot(name) => resource::get::<Robots>(view, name.as_str())?
            .map(|robot| (robot.created, robot.revision)),
        Subject::Anonymous | Subject::Authenticated | Subject::Group(_) => None,
    })
}

impl Subject {
    /// Whether an administrator has disabled this account.
    pub fn is_disabled(&self, view: &dyn MetadataView) -> Result<bool, ViewError> {
        Ok(resource::get::<Disabled>(view, &self.to_string())?.is_some())
    }

    /// Returns the revision at which this local user or robot was created, or `None` if no such account exists.
    pub fn created(&self, view: &dyn MetadataView) -> Result<Option<LogIndex>, ViewError> {
        Ok(account(view, self)?.map(|(created, _)| created))
    }
}
