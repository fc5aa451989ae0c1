//! Timeouts that distinguish a stalled link from a link that is only busy.

use std::pin::pin;
use std::time::Duration;

use metadata::ids::NodeId;

use crate::Replication;
use crate::error::PeerError;

/// An upper bound on the data queued on a link. If this many bytes arrive for other transfers while one transfer gets
/// nothing, that transfer is stuck and not just queued.
const QUEUE_MAX_BYTES: u64 = 64 << 20;

/// Waits for `step`. Returns `None` if the byte counter `received` stays unchanged for `period`, or grows by more than
/// `QUEUE_MAX_BYTES`.
async fn while_receiving<T>(
    period: Duration,
    received: impl Fn() -> u64,
    step: impl Future<Output = T>,
) -> Option<T> {
    let (mut step, first) = (pin!(step), received());
    let mut last = first;
    loop {
        if let Ok(done) = tokio::time::timeout(period, &mut step).await {
            return Some(done);
        }
        let now = received();
        if now == last || now.abs_diff(first) > QUEUE_MAX_BYTES {
            return None;
        }
        last = now;
    }
}

impl Replication {
    /// Waits for `step`, extending the timeout while any transfer from `node` makes progress, because `step` may be
    /// queued behind those transfers.
    pub(super) async fn while_link_moves<T>(
        &self,
        node: NodeId,
        period: Duration,
        step: impl Future<Output = T>,
    ) -> Result<T, PeerError> {
        let done = while_receiving(period, || self.peers.received_bytes(node), step);
        let done = done.await.ok_or(PeerError::Timeout(node));
        done.inspect_err(|_| self.peers.suspect_link(node))
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, sleep};

    use super::*;

    /// When a step of 100 s times out on a link that carries `rate` for `busy` seconds.
    async fn timed_out_after(rate: u64, busy: u64) -> Option<u64> {
        let started = Instant::now();
        let received = || started.elapsed().as_secs().min(busy) * rate;
        let done = while_receiving(
            Duration::from_secs(10),
            received,
            sleep(Duration::from_secs(100)),
        );
        done.await.is_none().then(|| started.elapsed().as_secs())
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_stalled_link_or_an_overtaken_transfer_times_out() {
        assert_eq!(timed_out_after(250_000, 100).await, None);
        assert_eq!(timed_out_after(250_000, 25).await, Some(40));
        assert_eq!(timed_out_after(0, 0).await, Some(10));
        assert_eq!(timed_out_after(100 << 20, 100).await, Some(10));
    }
}
