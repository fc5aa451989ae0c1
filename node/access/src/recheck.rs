//! Checks that an earlier login has not been revoked since.

use metadata::log;

use crate::login::Login;
use crate::sources::Sources;
use crate::{Access, AccessError, Credentials, Session, Subject};

impl Access {
    /// Checks that `session` has not been revoked, and returns it with up-to-date permissions. Token expiry is ignored,
    /// because an upload may outlast the token with which it was started.
    pub fn recheck(
        &self,
        credentials: &Credentials,
        session: &Session,
    ) -> Result<Session, AccessError> {
        let revision = self.revision()?;
        if let Some(login) = &session.identity.login {
            if let Credentials::Bearer(token) = credentials {
                // Verify the token again, because its signing key may have been revoked.
                self.verify_token(token)?;
            }
            self.require_unrevoked(login, &self.sources())?;
        }
        self.session(session.identity.clone(), revision)
    }

    pub(crate) fn require_enabled(&self, account: &Subject) -> Result<(), AccessError> {
        if log::read(&*self.log, |view| account.is_disabled(view))? {
            return Err(AccessError::bad(format!("{account} is disabled")));
        }
        Ok(())
    }

    pub(crate) fn require_unrevoked(
        &self,
        login: &Login,
        sources: &Sources,
    ) -> Result<(), AccessError> {
        self.require_enabled(&login.subject)?;
        if log::read(&*self.log, |view| login.is_locked(view))? {
            return Err(AccessError::bad(format!(
                "{} was removed, and is locked out until an administrator runs `clusterctl user \
                 unlock`",
                login.subject
            )));
        }
        if !log::read(&*self.log, |view| {
            login.holds(view, sources.htpasswd.as_deref())
        })? {
            return Err(AccessError::bad(format!(
                "the login of {} was revoked",
                login.subject
            )));
        }
        Ok(())
    }
}
