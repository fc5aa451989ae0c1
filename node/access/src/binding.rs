//! Binds user names to accounts at the single sign-on provider.

use std::time::Duration;

use metadata::ids::LogIndex;
use metadata::log;
use metadata::resource::{self, Invalid};
use proto::resource::SsoIdentity;

use crate::kinds::{Grants, Memberships, SsoIdentities};
use crate::{Access, AccessError, Name, Subject};

/// The maximum length of the `sub` claim (OpenID Connect Core, section 2).
const SUBJECT_MAX_BYTES: usize = 255;
/// The maximum number of user names that one account at the identity provider can claim. The limit stops an account
/// from hoarding names or flooding the audit log.
const NAMES_MAX: usize = 5;
const BIND_TIMEOUT: Duration = Duration::from_secs(5);

impl Access {
    /// Returns the identity of the provider's account whose `sub` claim is `subject`.
    pub fn sso_identity(&self, subject: String) -> Result<SsoIdentity, Invalid> {
        let issuer = self
            .sources()
            .sso()
            .map_err(|error| Invalid(error.to_string()))?
            .issuer
            .clone();
        if !(1..=SUBJECT_MAX_BYTES).contains(&subject.len()) {
            return Err(Invalid(format!(
                "the account's ID (its `sub` claim) must have 1 to {SUBJECT_MAX_BYTES} bytes"
            )));
        }
        Ok(SsoIdentity { issuer, subject })
    }

    /// Returns the reason why only an administrator may give this name away, or `None` if the first to sign on gets it.
    async fn reservation(&self, name: &Name) -> Result<Option<&'static str>, AccessError> {
        let user = Subject::User(name.clone());
        let has_rights = log::read(&*self.log, |view| {
            let groups = resource::list::<Memberships>(view, &user.prefix(), None, 1)?;
            Ok(!groups.is_empty() || !Grants::of(view, &user)?.is_empty())
        })?;
        // No list says who has a client certificate, so any name with rights may belong to such a user.
        if has_rights
            && (!self.sources().sso()?.is_user_claim_chosen || self.options().certificate_login)
        {
            return Ok(Some("has grants or groups"));
        }
        let sources = self.sources();
        let Some(ldap) = &sources.ldap else {
            return Ok(None);
        };
        let _connection = self.ldap_connections.enter().await?;
        Ok(ldap.look_up(name).await?.map(|_| "belongs to an LDAP user"))
    }

    /// Binds a user name to an account at the identity provider, and returns the revision of the binding. Does nothing
    /// until the cluster's feature level supports bindings.
    ///
    /// Fails if another account used the name first. Many providers let users choose their name, so the name alone does
    /// not identify a user.
    pub(crate) async fn bind(
        &self,
        name: &Name,
        identity: SsoIdentity,
    ) -> Result<LogIndex, AccessError> {
        let owner = || {
            log::read(&*self.log, |view| {
                resource::get::<SsoIdentities>(view, name.as_str())
            })
        };
        if owner()?.is_none() {
            self.count_own_change(&format!("sso:{}", identity.subject))?;
            if let Some(reason) = self.reservation(name).await? {
                return Err(AccessError::bad(format!(
                    "the name {name} {reason}, so an administrator must confirm that it is yours. Ask \
                     them to run `clusterctl user bind {} {}`, and then sign on again",
                    name.quoted(),
                    input::shell_word(&identity.subject)
                )));
            }
            let all = log::read(&*self.log, |view| {
                resource::list::<SsoIdentities>(view, "", None, usize::MAX)
            })?;
            if all.iter().filter(|bound| bound.body == identity).count() >= NAMES_MAX {
                return Err(AccessError::bad(format!(
                    "this account has already signed on under {NAMES_MAX} names, which is the \
                     limit; an administrator can free a name with `clusterctl user unbind`"
                )));
            }
            let put = resource::put::<SsoIdentities>(
                name.as_str(),
                identity.clone(),
                Some(resource::ABSENT),
            );
            let (principal, deadline) = (
                Subject::User(name.clone()).to_string(),
                runtime::now() + BIND_TIMEOUT,
            );
            // If the proposal is rejected, a concurrent login has bound the name first. The rejection needs no handling
            // here, because the code below always checks which account owns the name.
            let outcome = self
                .log
                .propose(put.map_err(AccessError::bad)?, &principal, deadline)
                .await?;
            self.log.wait_applied(outcome.index, deadline).await?;
        }
        if let Some(owner) = owner()?.filter(|owner| owner.body == identity) {
            return Ok(owner.revision);
        }
        Err(AccessError::bad(format!(
            "the name {name} belongs to another account at the provider; an administrator can free it with `clusterctl user unbind`"
        )))
    }
}
