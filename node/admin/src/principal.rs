//! The identity of the caller of an administrative operation, and checks of its permissions.

use access::{Person, Role, Session};
use metadata::pattern::RepositoryPattern;
use metadata::view::MetadataView;
use oci::{RepositoryName, Tag};
use proto::operations::Role as CallRole;

use crate::{AdminError, Result};

/// The caller of an administrative operation.
#[derive(Clone, Debug)]
pub enum Principal {
    /// The holder of the cluster secret or of an operator certificate.
    Operator,
    /// Somebody who logged in on the HTTP port.
    Client(Session),
    /// An HTTP client while authentication is disabled. It may only do what the `/v2/` API allows.
    Anybody,
    /// The node itself, when it applies settings from its configuration.
    Cluster,
}

impl Principal {
    /// Returns the name under which the audit log records this principal.
    pub fn name(&self) -> &str {
        match self {
            Principal::Operator => metadata::entry::OPERATOR,
            Principal::Client(session) => session.principal(),
            Principal::Anybody | Principal::Cluster => "",
        }
    }

    /// Returns the name for a refusal. It mentions a personal token, which may have fewer roles than its user.
    fn name_in_refusal(&self) -> String {
        let name = self.name();
        if self.session().and_then(Session::token_id).is_some() && name.starts_with("user:") {
            format!("this token of {name}")
        } else {
            name.to_owned()
        }
    }

    /// Returns an error unless the principal is an administrator.
    pub fn authorize(&self) -> Result<()> {
        match self {
            Principal::Anybody => Err(AdminError::AuthOff),
            Principal::Client(session) if session.is_anonymous() => Err(AdminError::LoginRequired),
            Principal::Client(session) if !session.has_global(Role::Admin) => {
                Err(AdminError::Denied(self.name_in_refusal()))
            }
            Principal::Operator | Principal::Client(_) | Principal::Cluster => Ok(()),
        }
    }

    /// Returns an error unless the principal has the role that a gRPC call requires. For a role on a repository, any
    /// repository is enough, because only the service knows which one the request names.
    pub fn require_call(&self, role: CallRole) -> Result<()> {
        match role {
            CallRole::Account | CallRole::Pull => Ok(()),
            CallRole::Push => self.require_somewhere(Role::Push),
            CallRole::Maintain => self.require_somewhere(Role::Maintain),
            CallRole::Owner => self.visibility().map(drop),
            CallRole::Observer => self.require_map(),
            CallRole::Auditor => self.authorize_reading(),
            CallRole::Admin => self.authorize(),
            CallRole::Operator if matches!(self, Principal::Operator) => Ok(()),
            CallRole::Operator => Err(AdminError::Forbidden(proto::OPERATORS_ONLY.to_owned())),
        }
    }

    /// Returns true if the principal has the role `auditor`.
    pub fn is_auditor(&self) -> bool {
        self.session().is_some_and(Session::is_auditor)
    }

    /// Returns an error unless the principal is an administrator or an auditor. Use it only for operations that change
    /// nothing, and that reveal no secret and no image.
    pub fn authorize_reading(&self) -> Result<()> {
        if self.is_auditor() {
            Ok(())
        } else {
            self.authorize()
        }
    }

    /// Returns a `NotFound` error. Anonymous callers get `LoginRequired` instead, so that they cannot find out which
    /// names exist.
    pub(crate) fn not_found(&self, what: String) -> AdminError {
        match self {
            Principal::Client(session) if session.is_anonymous() => AdminError::LoginRequired,
            _ => AdminError::NotFound(what),
        }
    }

    /// Returns an error unless the principal has `role` on the repository.
    pub fn require(&self, repository: &RepositoryName, role: Role) -> Result<()> {
        Ok(self
            .session()
            .map_or(Ok(()), |session| session.require(repository, role))?)
    }

    /// Returns an error unless the principal may point an existing tag elsewhere. Under an immutability rule, moving a
    /// tag that holds signatures counts as deleting them.
    pub(crate) fn require_move(
        &self,
        view: &dyn MetadataView,
        name: &RepositoryName,
        tag: &Tag,
    ) -> Result<()> {
        let is_guarded = metadata::policy::guards_attachments(view, name, tag)?;
        self.require(
            name,
            if is_guarded {
                Role::Maintain
            } else {
                Role::Push
            },
        )
    }

    /// Returns an error unless the principal has `role` on at least one repository. Used as an early check, before a
    /// request is parsed.
    pub fn require_somewhere(&self, role: Role) -> Result<()> {
        match self
            .session()
            .filter(|session| !session.has_somewhere(role))
        {
            None => Ok(()),
            Some(session) if session.is_anonymous() => Err(AdminError::LoginRequired),
            Some(_) => Err(AdminError::Forbidden(format!(
                "{} needs the role {role}, and has it on no repository; `clusterctl whoami` lists your roles",
                self.name_in_refusal()
            ))),
        }
    }

    /// Returns the patterns of the repositories that the principal may list, or `None` if it may list all. Fails if it
    /// may not list repositories at all.
    pub(crate) fn require_catalog(&self) -> Result<Option<Vec<RepositoryPattern>>> {
        Ok(self.session().map_or(Ok(None), Session::catalog)?)
    }

    /// Returns true if the principal may see the names of a repository's images, and their vulnerabilities.
    pub(crate) fn sees_findings(&self, repository: &RepositoryName) -> bool {
        self.is_auditor() || self.require(repository, Role::Pull).is_ok()
    }

    /// Returns a note if the principal's rights limit a search. It does not depend on what the search left out.
    pub(crate) fn narrowed_search(&self) -> Option<String> {
        let is_limited = self
            .session()
            .is_some_and(|session| !session.has_global(Role::Pull));
        is_limited.then(|| "only the repositories that you may pull were searched".to_owned())
    }

    /// Checks that the principal may see and restore deleted images. This always fails while authentication is off,
    /// because `/v2/` gives no access to deleted images either.
    pub fn require_restore(&self, repository: &RepositoryName) -> Result<()> {
        match self {
            Principal::Anybody => Err(AdminError::AuthOff),
            _ => self.require(repository, Role::Maintain),
        }
    }

    /// Checks that the principal may see the cluster map. Administrators and auditors may. While authentication is off everybody
    /// may, but node addresses are hidden.
    pub fn require_map(&self) -> Result<()> {
        match self {
            Principal::Anybody => Ok(()),
            _ => self.authorize_reading(),
        }
    }

    /// Returns true if the principal is authenticated. Only authenticated callers are shown who performed an action.
    pub fn is_known(&self) -> bool {
        !matches!(self, Principal::Anybody) && !self.session().is_some_and(Session::is_anonymous)
    }

    /// Returns the name of an account as this principal may see it. It is empty for an anonymous caller.
    pub(crate) fn shown_account(&self, account: String) -> String {
        if self.is_known() {
            account
        } else {
            String::new()
        }
    }

    /// Returns the logged-in user, if the principal is a user who may manage their own tokens.
    pub fn person(&self) -> Option<Person<'_>> {
        self.session()?.person()
    }

    /// Returns the client's session, or `None` if the principal is not a client of a cluster with authentication.
    pub fn session(&self) -> Option<&Session> {
        match self {
            Principal::Client(session) => Some(session),
            Principal::Operator | Principal::Anybody | Principal::Cluster => None,
        }
    }
}
