//! A hold on garbage collection, for commands that move blobs.

use std::time::Duration;

use proto::admin::{CloseHoldRequest, OpenHoldRequest, RenewHoldRequest};
use tokio::signal::unix::{SignalKind, signal};

use crate::client::{self, CommandError, Endpoints};

/// How often a hold is renewed in its lifetime.
const RENEWALS: u32 = 10;

/// Runs `work`, given the hold's ID, while no blob is deleted.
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
    let outcome = tokio::select! {
        outcome = work(hold) => outcome,
        lost = renew(endpoints, hold, Duration::from_millis(opened.ttl_ms)) => Err(lost),
    };
    // One that is not closed expires.
    if let Ok(mut client) = client::backup(endpoints).await {
        let _ = client
            .close_hold(client::request(CloseHoldRequest { hold }))
            .await;
    }
    outcome
}

/// Returns at SIGINT or SIGTERM, which then no longer end the process: work that selects on it gets its hold closed.
pub(crate) async fn interrupted() -> CommandError {
    let received = async |kind| match signal(kind) {
        Ok(mut signal) => signal.recv().await,
        Err(_) => std::future::pending().await,
    };
    tokio::select! {
        _ = received(SignalKind::interrupt()) => {}
        _ = received(SignalKind::terminate()) => {}
    }
    CommandError::Refused("interrupted".to_owned())
}

/// Returns when the hold is lost.
async fn renew(endpoints: &Endpoints, hold: u64, ttl: Duration) -> CommandError {
    loop {
        tokio::time::sleep(ttl / RENEWALS).await;
        // Without an answer it lasts for a while yet.
        if let Ok(mut client) = client::backup(endpoints).await
            && let Ok(reply) = client
                .renew_hold(client::request(RenewHoldRequest { hold }))
                .await
            && !reply.get_ref().open
        {
            return CommandError::Refused(
                "the hold on garbage collection expired; retry".to_owned(),
            );
        }
    }
}
