//! Resumes a session. The login source is checked again every `auth.token_lifetime_ms`, so that a session does not
//! outlive its account.

use std::sync::Arc;

use crate::ldap::Account;
use crate::login::{Login, Proof};
use crate::session::Identity;
use crate::sources::Sources;
use crate::{Access, AccessError, Name, Session, Subject, password};

/// The result of a recent LDAP search for a user.
#[derive(Clone)]
pub(crate) struct KnownEntry {
    /// The user's account, or `None` if the directory has dropped it.
    account: Option<Arc<Account>>,
    until_ms: u64,
}

impl Access {
    pub(crate) async fn resume_session(
        &self,
        key: [u8; 32],
        sources: &Sources,
        token: &str,
    ) -> Result<Session, AccessError> {
        // Read the revision before verifying the token. If the signing key is revoked in between, the cache entry then
        // has an old revision and is checked again.
        let revision = self.revision()?;
        let mut login = self.verify_session(token)?;
        let mut until_ms = self.next_check_ms(login.issued_ms);
        if (until_ms..login.expires_ms).contains(&self.clock.unix_ms()) {
            until_ms = self.confirm(&mut login, sources).await?;
        }
        self.remember(key, sources, Identity::of(login, None), revision, until_ms)
    }

    fn next_check_ms(&self, checked_ms: u64) -> u64 {
        checked_ms.saturating_add(self.options().token_lifetime.as_secs() * 1000)
    }

    /// Checks a login against its source, and updates its groups. Returns the time until which the result holds.
    async fn confirm(&self, login: &mut Login, sources: &Sources) -> Result<u64, AccessError> {
        match (&login.subject, &login.proof) {
            (Subject::User(name), Proof::Htpasswd) => {
                let hash = sources
                    .htpasswd
                    .as_ref()
                    .and_then(|file| file.users.get(name));
                if hash.is_none_or(|hash| Some(password::fingerprint(hash)) != login.fingerprint) {
                    return Err(AccessError::bad(format!(
                        "the htpasswd file no longer has the password with which user:{name} logged in"
                    )));
                }
                // A reload of the file empties the cache of logins.
                Ok(u64::MAX)
            }
            (Subject::User(name), Proof::Ldap) => {
                let entry = self.entry(name, sources).await?;
                let account = entry.account.ok_or_else(|| {
                    AccessError::bad(format!("the LDAP directory no longer has user:{name}"))
                })?;
                login.groups = self.directory_groups(&account)?;
                Ok(entry.until_ms)
            }
            _ => self.follow_provider(login),
        }
    }

    async fn entry(&self, name: &Name, sources: &Sources) -> Result<KnownEntry, AccessError> {
        let ldap = sources.ldap.as_ref();
        let ldap = ldap.ok_or_else(|| AccessError::bad("LDAP is not configured on this node"))?;
        let now_ms = self.clock.unix_ms();
        if let Some(known) = self
            .entries
            .get(name)
            .filter(|known| now_ms < known.until_ms)
        {
            return Ok(known);
        }
        let _connection = self.ldap_connections.enter().await?;
        let entry = KnownEntry {
            account: ldap.look_up(name).await?.map(Arc::new),
            until_ms: self.next_check_ms(now_ms),
        };
        self.entries.insert(name.clone(), entry.clone());
        Ok(entry)
    }
}
