//! Computes a login's permissions from its grants, the configured htpasswd role and the restrictions of its token.

use metadata::pattern::RepositoryPattern;
use metadata::{log, resource};

use crate::kinds::Tokens;
use crate::login::{Login, Proof};
use crate::{Access, AccessError, Permissions, Rule, TokenLimit};

impl Access {
    pub(crate) fn load_permissions(&self, login: &Login) -> Result<Permissions, AccessError> {
        let mut permissions = log::read(&*self.log, |view| {
            Permissions::load(view, &login.subject, &login.groups)
        })?;
        let role = self
            .options
            .htpasswd_role
            .filter(|_| login.proof == Proof::Htpasswd);
        if let Some((role, repositories)) = role.zip(RepositoryPattern::parse("*")) {
            permissions.add(Rule {
                subject: login.subject.clone(),
                role,
                repositories,
            });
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
