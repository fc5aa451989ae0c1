//! Tracks when each token was last used, and when each user last logged in. Every node collects what it sees, and
//! writes it to the replicated state in batches.

use std::collections::HashMap;
use std::sync::atomic::Ordering;

use proto::resource::LastLogin;

use crate::login::{Login, Proof};
use crate::session::Identity;
use crate::{Access, Name, Subject};

/// The maximum number of logins that wait to be written. It is reached only while the log is unavailable.
const LOGINS_MAX: usize = 10_000;
const GROUPS_MAX: usize = 100;

/// Returns the user and the login source, if the login is a user's and did not use a token.
fn source_of(login: &Login) -> Option<(&Name, &'static str)> {
    let source = match login.proof {
        Proof::Account(_) => "local",
        Proof::Htpasswd => "htpasswd",
        Proof::Ldap => "ldap",
        Proof::Oidc => "oidc",
        Proof::Certificate => "certificate",
        Proof::None | Proof::Token(_) => return None,
    };
    match &login.subject {
        Subject::User(name) => Some((name, source)),
        _ => None,
    }
}

impl Access {
    /// Records that the identity's token or login was just used. To limit lock contention, this is done at most once a
    /// minute for each identity.
    pub(crate) fn note_use(&self, identity: &Identity) {
        let Some(login) = &identity.login else {
            return;
        };
        // Skip bearer tokens, because the login that obtained the token was already recorded.
        let user = source_of(login).filter(|_| identity.scopes.is_none());
        if login.token_id().is_none() && user.is_none() {
            return;
        }
        let now_ms = self.clock.unix_ms();
        if identity
            .noted_minute
            .swap(now_ms / 60_000, Ordering::Relaxed)
            == now_ms / 60_000
        {
            return;
        }
        if let Some(id) = login.token_id() {
            self.token_uses.lock().insert(id.to_owned(), now_ms);
        } else if let Some((name, source)) = user {
            let last = LastLogin {
                unix_ms: now_ms,
                log_time_ms: 0,
                source: source.to_owned(),
                groups: login
                    .groups
                    .iter()
                    .take(GROUPS_MAX)
                    .map(Name::to_string)
                    .collect(),
            };
            let mut logins = self.logins.lock();
            if logins.len() < LOGINS_MAX {
                logins.insert(name.to_string(), last);
            }
        }
    }

    /// Returns the logins that have not been replicated yet, by user name.
    pub fn pending_logins(&self) -> HashMap<String, LastLogin> {
        self.logins.lock().clone()
    }

    /// Removes logins from the pending list after they have been written to the replicated state.
    pub fn settle_logins<'a>(&self, users: impl Iterator<Item = &'a String>) {
        let mut logins = self.logins.lock();
        users.for_each(|user| drop(logins.remove(user)));
    }

    /// Returns up to `limit` token uses that have not been replicated yet, as pairs of token ID and time in Unix
    /// milliseconds.
    pub fn pending_token_uses(&self, limit: usize) -> Vec<(String, u64)> {
        self.token_uses
            .lock()
            .iter()
            .take(limit)
            .map(|(id, unix_ms)| (id.clone(), *unix_ms))
            .collect()
    }

    /// Removes token uses from the pending list after they have been written to the replicated state.
    pub fn settle_token_uses(&self, recorded: &[(String, u64)]) {
        let mut uses = self.token_uses.lock();
        for (id, unix_ms) in recorded {
            // A use that was noted during the write stays pending.
            if uses.get(id) == Some(unix_ms) {
                uses.remove(id);
            }
        }
    }
}
