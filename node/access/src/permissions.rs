//! Computes a login's permissions from its grants, the configured htpasswd role and the restrictions of its token.

use metadata::pattern::RepositoryPattern;
use metadata::{log, resource};

use crate::kinds::Tokens;
use crate::login::{Login, Proof};
use crate::scan_guard::ScanGuard;
use crate::{Access, AccessError, Permissions, Rule, TokenLimit};

impl Access {
    pub(crate) fn load_permissions(&self, login: &Login) -> Result<Permissions, AccessError> {
        let mut permissions = log::read(&*self.log, |view| {
            // The node's own setting applies even before it is recorded.
            let mut guard = ScanGuard::load(view)?;
            let own = self
                .options()
                .scan_database
                .as_ref()
                .map(ToString::to_string);
            guard.repositories.extend(own);
            Permissions::load_with(view, (&login.subject, &login.groups), guard)
        })?;
        let role = self
            .options()
            .htpasswd_role
            .filter(|_| login.proof == Proof::Htpasswd);
        if let Some((role, repositories)) = role.zip(RepositoryPattern::parse("*")) {
            let rule = Rule {
                subject: login.subject.clone(),
                role,
                repositories,
            };
            permissions.grant(rule, false);
        }
        if let Some(id) = login.token_id() {
            let token = log::read(&*self.log, |view| resource::get::<Tokens>(view, id))?;
            let token = token.ok_or_else(|| AccessError::bad("unknown or revoked token"))?;
            if let Some(limit) = TokenLimit::of(&token.body).map_err(AccessError::bad)? {
                permissions = limit.apply(&permissions);
            }
        }
        Ok(permissions)
    }
}
