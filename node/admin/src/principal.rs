//! Who asks for an administrative operation.

use access::{Person, Role, Session};
use metadata::pattern::RepositoryPattern;
use oci::RepositoryName;

use crate::{AdminError, Result};

/// Who asks.
#[derive(Clone, Debug)]
pub enum Principal {
    /// The holder of the cluster secret or of an operator certificate.
    Operator,
    /// Somebody who logged in on the HTTP port.
    Client(Session),
    /// Somebody on the HTTP port while authentication is off. They may do what `/v2/` lets them.
    Anybody,
    /// A node that acts on its configuration.
    Cluster,
}

impl Principal {
    /// The name in the audit log.
    pub fn name(&self) -> &str {
        match self {
            Principal::Operator => metadata::entry::OPERATOR,
            Principal::Client(session) => session.principal(),
            Principal::Anybody | Principal::Cluster => "",
        }
    }

    /// Refuses everybody but administrators.
    pub fn authorize(&self) -> Result<()> {
        match self {
            Principal::Anybody => Err(AdminError::AuthOff),
            Principal::Client(session) if session.is_anonymous() => Err(AdminError::LoginRequired),
            Principal::Client(session) if !session.has_global(Role::Admin) => {
                Err(AdminError::Denied(self.name().to_owned()))
            }
            Principal::Operator | Principal::Client(_) | Principal::Cluster => Ok(()),
        }
    }

    /// Those who have not logged in do not learn which names exist.
    pub(crate) fn not_found(&self, what: String) -> AdminError {
        match self {
            Principal::Client(session) if session.is_anonymous() => AdminError::LoginRequired,
            _ => AdminError::NotFound(what),
        }
    }

    /// Refuses unless they have `role` on the repository.
    pub fn require(&self, repository: &RepositoryName, role: Role) -> Result<()> {
        Ok(self
            .session()
            .map_or(Ok(()), |session| session.require(repository, role))?)
    }

    /// Refuses those who have `role` on no repository, before their request is parsed.
    pub fn require_somewhere(&self, role: Role) -> Result<()> {
        match self
            .session()
            .filter(|session| !session.has_somewhere(role))
        {
            None => Ok(()),
            Some(session) if session.is_anonymous() => Err(AdminError::LoginRequired),
            Some(_) => Err(AdminError::Forbidden(format!(
                "{} needs the role {role} on a repository",
                self.name()
            ))),
        }
    }

    /// Refuses those who may not list repositories. Returns the patterns that they may see; `None`: all.
    pub(crate) fn require_catalog(&self) -> Result<Option<Vec<RepositoryPattern>>> {
        Ok(self.session().map_or(Ok(None), Session::catalog)?)
    }

    /// Deleted images are out of reach under `/v2/`, and so stay out of reach without a login.
    pub fn require_restore(&self, repository: &RepositoryName) -> Result<()> {
        match self {
            Principal::Anybody => Err(AdminError::AuthOff),
            _ => self.require(repository, Role::Maintain),
        }
    }

    /// The cluster map. Without authentication everybody sees it, but no addresses.
    pub fn require_map(&self) -> Result<()> {
        match self {
            Principal::Anybody => Ok(()),
            _ => self.authorize(),
        }
    }

    /// Who did something is shown only to those who are known themselves.
    pub fn is_known(&self) -> bool {
        !matches!(self, Principal::Anybody) && !self.session().is_some_and(Session::is_anonymous)
    }

    /// A user who may manage their own tokens.
    pub fn person(&self) -> Option<Person<'_>> {
        self.session()?.person()
    }

    /// Their login, on a cluster with authentication.
    pub fn session(&self) -> Option<&Session> {
        match self {
            Principal::Client(session) => Some(session),
            Principal::Operator | Principal::Anybody | Principal::Cluster => None,
        }
    }
}
