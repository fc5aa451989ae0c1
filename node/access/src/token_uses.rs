//! Tracks when each token was last used. Every node collects the uses it sees and writes them to the replicated state
//! in batches.

use std::sync::atomic::Ordering;

use crate::Access;
use crate::login::Login;
use crate::session::Identity;

impl Access {
    /// Records that the identity's token was just used. To limit lock contention, this is done at most once a minute
    /// for each identity.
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
        for (id, _) in recorded {
            uses.remove(id);
        }
    }
}
