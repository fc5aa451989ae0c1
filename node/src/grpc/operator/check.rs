//! Checking the state of this node: its fingerprint and every law. It reads the whole state.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use consensus::RaftNode;
use metadata::fingerprint::fingerprint;
use metadata::invariants;
use metadata::log::{self, MetadataLog as _};
use metadata::view::{MetadataView as _, Stoppable};
use proto::admin as wire;
use rpc::status;
use tokio_util::sync::CancellationToken;
use tonic::Status;

/// A check fails if it has read no key for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// Checks until `stop`, or until this future is dropped because the client left: a read of a large state takes minutes
/// and keeps an old version of it on the disk meanwhile.
pub(super) async fn run(
    raft: Arc<RaftNode>,
    stop: CancellationToken,
) -> Result<wire::CheckReply, Status> {
    let stop = stop.child_token();
    let _client_is_here = stop.clone().drop_guard();
    let has_read = Arc::new(AtomicBool::new(false));
    let progress = has_read.clone();
    let read = runtime::blocking(move || {
        log::read(raft.as_ref(), |view| {
            let view = &Stoppable {
                view,
                is_stopped: &|| {
                    progress.store(true, Ordering::Relaxed);
                    stop.is_cancelled()
                },
            };
            let violations = invariants::check(view)?;
            Ok(wire::CheckReply {
                node_id: raft.node_id().0,
                applied_index: view.applied().0,
                fingerprint: fingerprint(view)?.to_string(),
                violations: violations.iter().map(ToString::to_string).collect(),
            })
        })
    });
    let checked = tokio::select! {
        checked = read => checked.map_err(|error| Status::internal(error.to_string()))?,
        stalled = until_stalled(&has_read) => return Err(stalled),
    };
    checked.map_err(|error| status::of_view(&error))
}

/// Returns an error once `has_read` has stayed false for [`STALL_TIMEOUT`].
async fn until_stalled(has_read: &AtomicBool) -> Status {
    loop {
        tokio::time::sleep(STALL_TIMEOUT).await;
        if !has_read.swap(false, Ordering::Relaxed) {
            return Status::deadline_exceeded(format!(
                "the check is stalled: it has read no metadata for {} seconds; check the node's disk",
                STALL_TIMEOUT.as_secs()
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_check_may_take_hours_but_fails_when_its_reads_stall() {
        let has_read = AtomicBool::new(false);
        let mut stalled = std::pin::pin!(until_stalled(&has_read));
        for _ in 0..200 {
            has_read.store(true, Ordering::Relaxed);
            let waited = tokio::time::timeout(STALL_TIMEOUT / 2, &mut stalled).await;
            assert!(waited.is_err());
        }
        let status = tokio::time::timeout(3 * STALL_TIMEOUT, stalled).await;
        assert_eq!(status.unwrap().code(), tonic::Code::DeadlineExceeded);
    }
}
