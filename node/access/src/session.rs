//! An authenticated caller, and the decisions about them.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use metadata::pattern::RepositoryPattern;
use oci::RepositoryName;

use crate::error::AccessError;
use crate::login::{Login, Proof};
use crate::policy::{Permissions, Role};
use crate::scope::Scope;
use crate::subject::{Name, Subject};

/// What credentials prove.
#[derive(Debug)]
pub(crate) struct Identity {
    pub(crate) principal: String,
    /// `None` for a token of an external token server: its scopes alone decide.
    pub(crate) login: Option<Login>,
    /// What the bearer token is limited to; `None` for other credentials.
    pub(crate) scopes: Option<Vec<Scope>>,
    /// The minute of Unix time in which the use of its token was last noted.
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

/// A user who logged in with a local password or by OIDC, and so may manage their own tokens.
#[derive(Clone, Copy, Debug)]
pub struct Person<'s> {
    /// Their name.
    pub name: &'s Name,
    /// From the provider; `None` for a local user.
    pub oidc_groups: Option<&'s [Name]>,
}

/// A caller with their permissions at one revision of the state.
#[derive(Clone, Debug)]
pub struct Session {
    pub(crate) identity: Arc<Identity>,
    pub(crate) permissions: Option<Arc<Permissions>>,
}

impl Session {
    /// The name in the audit and access logs, such as `user:ann` or `anonymous`.
    pub fn principal(&self) -> &str {
        &self.identity.principal
    }

    /// Whether nobody logged in.
    pub fn is_anonymous(&self) -> bool {
        self.principal() == Subject::Anonymous.to_string()
    }

    /// Whether the caller is this principal, or belongs to this subject of grants.
    pub fn is(&self, subject: &str) -> bool {
        match &self.permissions {
            Some(held) => held.is(subject),
            None => self.principal() == subject,
        }
    }

    /// The ID of a browser's session, for a logout.
    pub fn id(&self) -> Option<&str> {
        self.identity.session_id()
    }

    /// The personal or robot token that the caller has presented itself.
    pub fn token_id(&self) -> Option<&str> {
        let login = self.identity.login.as_ref()?;
        login
            .token_id()
            .filter(|_| self.identity.scopes.is_none() && self.id().is_none())
    }

    /// `None` for any token: it must not extend its own life.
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

    /// Refuses unless the caller has `role` on `repository`, and their token covers it.
    pub fn require(&self, repository: &RepositoryName, role: Role) -> Result<(), AccessError> {
        if self
            .permissions
            .as_ref()
            .is_some_and(|held| held.role(repository) < Some(role))
        {
            if self.is_anonymous() {
                return Err(AccessError::LoginRequired);
            }
            // The token may be limited to less than its account has.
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
            });
        }
        self.require_scope(|scope| scope.covers(repository, role))
    }

    /// Whether the caller has `role` on `repository`, whatever their token covers. Of a token server's caller only the token is known.
    pub fn is_granted(&self, repository: &RepositoryName, role: Role) -> bool {
        match &self.permissions {
            Some(held) => held.role(repository) >= Some(role),
            None => self.require(repository, role).is_ok(),
        }
    }

    /// Whether the caller's bearer token was requested for `role` on `repository`. A runtime asks only for pulls.
    pub fn is_scoped_for(&self, repository: &RepositoryName, role: Role) -> bool {
        self.identity.scopes.is_some() && self.require(repository, role).is_ok()
    }

    /// Whether the caller has `role` on any repository.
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

    /// Whether the caller has `role` on every repository. No bearer token does.
    pub fn has_global(&self, role: Role) -> bool {
        let held = self
            .permissions
            .as_ref()
            .and_then(|held| held.global_role());
        self.identity.scopes.is_none() && held >= Some(role)
    }

    /// The patterns that the caller owns. A bearer token owns none.
    pub fn owned(&self) -> Vec<RepositoryPattern> {
        let held = self
            .permissions
            .iter()
            .filter(|_| self.identity.scopes.is_none() && !self.is_anonymous());
        let owning = held
            .flat_map(|held| held.rules())
            .filter(|rule| rule.owns());
        owning.map(|rule| rule.repositories.clone()).collect()
    }

    /// The patterns of the repositories that the catalog shows; `None`: all.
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
