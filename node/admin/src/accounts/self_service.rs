//! Logging out.

use access::kinds::Logouts;
use metadata::resource;
use proto::resource::Logout;

use crate::{Admin, Principal, Result};

/// The maximum number of expired logout records that one logout deletes. Each logout adds only one record, so expired
/// records do not accumulate.
const LOGOUTS_CLEARED: usize = 8;
/// The maximum lifetime of a session. A logout record is kept for at least this long, as measured by the cluster's
/// replicated clock. If only the local clock were used, a node whose clock runs ahead could delete the record early and
/// make the session valid again.
const SESSION_MAX_MS: u64 = 86_400_000;

impl Admin {
    /// Ends the principal's browser session on every node.
    #[crate::boxed]
    pub async fn logout(&self, principal: &Principal) -> Result<()> {
        let Some(id) = principal.session().and_then(|session| session.id()) else {
            return Ok(());
        };
        let now_ms = self.now_ms();
        let ended = self.change_unchecked(principal, |view| {
            let oldest = resource::list::<Logouts>(view, "", None, LOGOUTS_CLEARED)?.into_iter();
            let log_time_ms = metadata::query::time(view)?.0.0;
            let obsolete = oldest.filter(|logout| {
                Logouts::is_obsolete(&logout.name, now_ms)
                    && log_time_ms.saturating_sub(logout.body.log_time_ms) > SESSION_MAX_MS
            });
            let deletes = obsolete.map(|logout| resource::delete::<Logouts>(&logout.name, None));
            let put = resource::put::<Logouts>(
                id,
                Logout {
                    subject: principal.name().to_owned(),
                    log_time_ms,
                },
                None,
            )?;
            Ok(Vec::from_iter(deletes.chain([put])).into())
        });
        ended.await.map(drop)
    }
}
