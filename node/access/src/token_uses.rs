//! When tokens were last used. Each node collects its own, and records them in batches.

use std::sync::atomic::Ordering;

use crate::Access;
use crate::login::Login;
use crate::session::Identity;

impl Access {
    /// Takes the lock once a minute for each credential.
    pub(crate) fn note_use(&self, identity: &Identity) {
        if let Some(id) = identity.login.as_ref().and_then(Login::token_id) {
            let now_ms = self.clock.unix_ms();
            if identity
                .noted_minute
                .swap(now_ms / 60_000, Ordering::Relaxed)
                != now_ms / 60_000
            {
                self.token_uses.lock().insert(id.to_owned(), now_ms);
            }
        }
    }

    /// Up to `limit` token IDs with their last use, in Unix milliseconds.
    pub fn pending_token_uses(&self, limit: usize) -> Vec<(String, u64)> {
        self.token_uses
            .lock()
            .iter()
            .take(limit)
            .map(|(id, unix_ms)| (id.clone(), *unix_ms))
            .collect()
    }

    /// Forgets the uses that were recorded.
    pub fn settle_token_uses(&self, recorded: &[(String, u64)]) {
        let mut uses = self.token_uses.lock();
        for (id, _) in recorded {
            uses.remove(id);
        }
    }
}
