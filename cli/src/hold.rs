//! Keeps garbage collection from deleting blobs while a command transfers them. The lease that does this is called a
//! hold.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use proto::admin::{CloseHoldRequest, OpenHoldRequest, RenewHoldRequest};

use crate::client::{self, CommandError, Endpoints};

/// The number of times that a hold is renewed within one TTL.
const RENEWALS: u32 = 10;

/// The holds that this process has open, so that they can be released after a signal.
static OPEN: Mutex<BTreeMap<u64, Endpoints>> = Mutex::new(BTreeMap::new());

fn open() -> MutexGuard<'static, BTreeMap<u64, Endpoints>> {
    OPEN.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(crate) fn any_is_open() -> bool {
    !open().is_empty()
}

/// Runs `work` under a hold, which keeps garbage collection from deleting blobs. `work` receives the hold's ID.
pub(crate) async fn holding<T>(
    endpoints: &Endpoints,
    work: impl AsyncFnOnce(u64) -> Result<T, CommandError>,
) -> Result<T, CommandError> {
    let opened = client::backup(endpoints)
        .await?
        .open_hold(client::request(OpenHoldRequest {}))
        .await?
        .into_inner();
    let hold = opened.hold;
    open().insert(hold, endpoints.clone());
    let outcome = tokio::select! {
        outcome = work(hold) => outcome,
        lost = renew(endpoints, hold, Duration::from_millis(opened.ttl_ms)) => Err(lost),
    };
    release(endpoints, hold).await;
    outcome
}

async fn release(endpoints: &Endpoints, hold: u64) {
    // Errors can be ignored here, because a hold that is not closed expires by itself.
    if let Ok(mut client) = client::backup(endpoints).await {
        let _ = client
            .close_hold(client::request(CloseHoldRequest { hold }))
            .await;
    }
    open().remove(&hold);
}

/// Releases the holds of a command that was interrupted.
pub(crate) async fn release_all() {
    let holds = open().clone();
    for (hold, endpoints) in holds {
        release(&endpoints, hold).await;
    }
}

/// Renews the hold periodically. Returns only when the cluster reports that the hold is no longer open.
async fn renew(endpoints: &Endpoints, hold: u64, ttl: Duration) -> CommandError {
    loop {
        tokio::time::sleep(ttl / RENEWALS).await;
        // Ignore a failed request: the hold stays valid until its TTL runs out, and a later renewal may succeed.
        if let Ok(mut client) = client::backup(endpoints).await
            && let Ok(reply) = client
                .renew_hold(client::request(RenewHoldRequest { hold }))
                .await
            && !reply.get_ref().open
        {
            return CommandError::Refused(
                "the lease that protects this command's blobs from garbage collection expired; \
                 run the command again"
                    .to_owned(),
            );
        }
    }
}
