//! An authenticated caller, with methods that check their permissions.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use metadata::pattern::RepositoryPattern;
use oci::RepositoryName;

use crate::error::AccessError;
use crate::login::{Login, Proof};
use crate::policy::{Permissions, Role, Rule};
use crate::scope::Scope;
use crate::subject::{Name, Subject};

/// The identity of a caller whose credentials have been verified.
#[derive(Debug)]
pub(crate) struct Identity {
    pub(crate) principal: String,
    /// The caller's login. It is `None` for a token from an external token server, whose scopes alone determine its
    /// permissions.
    pub(crate) login: Option<Login>,
    /// The scopes of the bearer token, or `None` for other kinds of credentials.
    pub(crate) scopes: Option<Vec<Scope>>,
    /// The time at which a use of this identity's token was last recorded, in minutes since the Unix epoch.
    pub(crate) noted_minute: AtomicU64,
}

impl Identity {
    pub(crate) fn of(login: Login, scopes: Option<Vec<Scope>>) -> Arc<Identity> {
        Arc::new(Identity {
            principal: login.subject.to_string(),
            login: Some(login),
            scopes,
            noted_minute: AtomicU64::default(),
        })
    }

    pub(crate) fn session_id(&self) -> Option<&str> {
        self.login.as_ref()?.session_id.as_deref()
    }
}

/// A user who logged in with a local password or with OIDC. Such a user may manage their own tokens.
#[derive(Clone, Copy, Debug)]
pub struct Person<'s> {
    /// The user's name.
    pub name: &'s Name,
    /// The groups reported by the OIDC provider, or `None` for a local user.
    pub oidc_groups: Option<&'s [Name]>,
}

/// A caller, and the permissions that the caller has at one revision of the replicated state.
#[derive(Clone, Debug)]
pub struct Session {
    pub(crate) identity: Arc<Identity>,
    pub(crate) permissions: Option<Arc<Permissions>>,
}

impl Session {
    /// Returns the name under which the caller appears in the audit and access logs, such as `user:ann` or `anonymous`.
    pub fn principal(&self) -> &str {
        &self.identity.principal
    }

    /// Returns true if the caller has not logged in.
    pub fn is_anonymous(&self) -> bool {
        self.principal() == Subject::Anonymous.to_string()
    }

    /// Returns true if `subject` names the caller or a group that includes the caller.
    pub fn is(&self, subject: &str) -> bool {
        match &self.permissions {
            Some(held) => held.is(subject),
            None => self.principal() == subject,
        }
    }

    /// Returns the ID of the browser session, which is needed to log it out.
    pub fn id(&self) -> Option<&str> {
        self.identity.session_id()
    }

    /// Returns the ID of the personal or robot token that the caller sent. Returns `None` for other credentials,
    /// including a bearer or session token obtained with such a token.
    pub fn token_id(&self) -> Option<&str> {
        let login = self.identity.login.as_ref()?;
        login
            .token_id()
            .filter(|_| self.identity.scopes.is_none() && self.id().is_none())
    }

    /// Returns the user if they logged in with a local password or single sign-on. Returns `None` for personal, robot
    /// and bearer tokens, so that a token cannot be used to create its own replacement.
    pub fn person(&self) -> Option<Person<'_>> {
        let login = self
            .identity
            .login
            .as_ref()
            .filter(|_| self.identity.scopes.is_none())?;
        match (&login.subject, &login.proof) {
            (Subject::User(name), Proof::Account(_)) => Some(Person {
                name,
                oidc_groups: None,
            }),
            (Subject::User(name), Proof::Oidc) => Some(Person {
                name,
                oidc_groups: Some(&login.groups),
            }),
            _ => None,
        }
    }

    /// Returns an error unless the caller has `role` on `repository` and, if they use a bearer token, its scope allows
    /// that access.
    pub fn require(&self, repository: &RepositoryName, role: Role) -> Result<(), AccessError> {
        if self
            .permissions
            .as_ref()
            .is_some_and(|held| held.role(repository) < Some(role))
        {
            if self.is_anonymous() {
                return Err(AccessError::LoginRequired);
            }
            // Mention the token in the error, because a personal token may have fewer permissions than its user.
            let is_token = self.identity.login.as_ref().is_some_and(|login| {
                matches!(
                    (&login.subject, &login.proof),
                    (Subject::User(_), Proof::Token(_))
                )
            });
            let whose = if is_token { "this token of " } else { "" };
            return Err(AccessError::Denied {
                principal: format!("{whose}{}", self.principal()),
                role,
                repository: repository.clone(),
                is_guarded: (self.permissions.as_ref()).is_some_and(|held| {
                    held.best(repository).is_some_and(|rule| rule.role >= role)
                }),
            });
        }
        self.require_scope(|scope| scope.covers(repository, role))
    }

    /// Returns true if the caller has `role` on `repository`, ignoring the bearer token's scope. The exception is a
    /// token from an external token server: its holder has no grants in this cluster, so the token's scope is checked
    /// instead.
    pub fn is_granted(&self, repository: &RepositoryName, role: Role) -> bool {
        match &self.permissions {
            Some(held) => held.role(repository) >= Some(role),
            None => self.require(repository, role).is_ok(),
        }
    }

    /// Returns true if the caller uses a bearer token that allows `role` on `repository`. This distinguishes pushing
    /// clients from container runtimes, which request only the pull scope.
    pub fn is_scoped_for(&self, repository: &RepositoryName, role: Role) -> bool {
        self.identity.scopes.is_some() && self.require(repository, role).is_ok()
    }

    /// Returns true if the caller has `role` on at least one repository.
    pub fn has_somewhere(&self, role: Role) -> bool {
        match &self.permissions {
            Some(held) => held.rules().any(|rule| rule.role >= role),
            None => self.identity.scopes.iter().flatten().any(|scope| {
                scope
                    .repository()
                    .is_some_and(|name| scope.covers(&name, role))
            }),
        }
    }

    /// Returns true if the caller has `role` on every repository. Always returns false for a bearer token.
    pub fn has_global(&self, role: Role) -> bool {
        let held = self
            .permissions
            .as_ref()
            .and_then(|held| held.global_role());
        self.identity.scopes.is_none() && held >= Some(role)
    }

    /// Returns true if the caller has the role `auditor`. Always returns false for a bearer token, and for a token that is
    /// limited to a role or to repositories.
    pub fn is_auditor(&self) -> bool {
        let held = self.permissions.as_ref();
        self.identity.scopes.is_none() && held.is_some_and(|held| held.is_auditor())
    }

    /// Returns the grants that apply to the caller. Returns no grants if the caller uses a bearer token.
    pub fn rules(&self) -> impl Iterator<Item = &Rule> {
        let held = self
            .permissions
            .iter()
            .filter(|_| self.identity.scopes.is_none());
        held.flat_map(|held| held.rules())
    }

    /// Returns the repository patterns on which the caller has owner rights. The list is empty for a bearer token.
    pub fn owned(&self) -> Vec<RepositoryPattern> {
        let owning = self
            .rules()
            .filter(|rule| rule.owns() && !self.is_anonymous());
        owning.map(|rule| rule.repositories.clone()).collect()
    }

    /// Returns the patterns of the repositories that the caller may see in the catalog, or `None` if the caller may see
    /// all of them.
    pub fn catalog(&self) -> Result<Option<Vec<RepositoryPattern>>, AccessError> {
        self.require_scope(Scope::is_catalog)?;
        let Some(held) = self
            .permissions
            .as_ref()
            .filter(|held| held.global_role().is_none())
        else {
            return Ok(None);
        };
        let patterns: Vec<_> = held.rules().map(|rule| rule.repositories.clone()).collect();
        if patterns.is_empty() && self.is_anonymous() {
            return Err(AccessError::LoginRequired);
        }
        Ok(Some(patterns))
    }

    fn require_scope(&self, covers: impl Fn(&Scope) -> bool) -> Result<(), AccessError> {
        match &self.identity.scopes {
            Some(scopes) if !scopes.iter().any(covers) => Err(AccessError::InsufficientScope),
            _ => Ok(()),
        }
    }
}
