//! A successful login, and whether the state still backs it.

use metadata::ids::LogIndex;
use metadata::resource;
use metadata::view::{MetadataView, ViewError};
use proto::resource::AccessToken;
use serde::{Deserialize, Serialize};

use crate::htpasswd::Htpasswd;
use crate::kinds::{Disabled, Locks, Logouts, Removals, Robots, SsoIdentities, Tokens, Users};
use crate::subject::{Name, Subject};

/// What a login rests on. Bearer tokens carry it, so that they end with it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Proof {
    None,
    /// A local user or a robot's OIDC trust, at this revision.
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
    /// From the login source, besides local groups.
    pub(crate) groups: Vec<Name>,
    pub(crate) proof: Proof,
    /// When the credential expires, in Unix milliseconds.
    pub(crate) expires_ms: u64,
    /// Set for a browser's session.
    pub(crate) session_id: Option<String>,
    /// The revision of the name's last removal or binding before this login. A later one ends it.
    pub(crate) removal: LogIndex,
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
        }
    }

    /// A login that a source outside the cluster has just confirmed.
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

    /// Whether `user remove` has locked its name out.
    pub(crate) fn is_locked(&self, view: &dyn MetadataView) -> Result<bool, ViewError> {
        match (&self.proof, &self.subject) {
            (Proof::Htpasswd | Proof::Ldap | Proof::Certificate, Subject::User(name)) => {
                // A local account of the name is a new one, and its certificate counts.
                Ok(resource::get::<Locks>(view, name.as_str())?.is_some()
                    && account(view, &self.subject)?.is_none())
            }
            _ => Ok(false),
        }
    }

    /// False once the account or token was removed or changed.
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
        // Whoever signed on before the name was bound may have been another account.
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
            // A local user hides those of the same name in other sources.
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

/// When a local user or robot was created and last changed.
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

    /// The revision that created this local user or robot; `None` if there is none.
    pub fn created(&self, view: &dyn MetadataView) -> Result<Option<LogIndex>, ViewError> {
        Ok(account(view, self)?.map(|(created, _)| created))
    }
}
