//! Limits the load that edges (caching learners) put on the leader: only a few receive a snapshot at a time. See
//! decision 68.

use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::sleep;

use super::client::Connection;

/// The maximum number of concurrent snapshot transfers to edges, counting only transfers that began less than `TURN`
/// ago. These transfers compete with pushes for the leader's CPU and bandwidth.
const FAST_SNAPSHOTS: usize = 4;
/// After this time, a transfer no longer counts against `FAST_SNAPSHOTS`. Such a slow transfer is limited by the edge's
/// own link rather than by the leader, so another transfer may start.
const TURN: Duration = Duration::from_secs(30);
/// The maximum number of concurrent snapshot transfers to edges. Each transfer uses a thread and a few MiB of buffers.
const SNAPSHOTS_MAX: usize = 32;

impl Connection {
    pub(super) fn is_to_edge(&self) -> bool {
        self.peers.is_edge(self.target) && !self.quorum.is_voter(self.target)
    }
}

/// Limits concurrent snapshot transfers when many edges reconnect at the same time.
pub(super) struct SnapshotTurns {
    fast: Semaphore,
    all: Semaphore,
}

impl Default for SnapshotTurns {
    fn default() -> SnapshotTurns {
        SnapshotTurns {
            fast: Semaphore::new(FAST_SNAPSHOTS),
            all: Semaphore::new(SNAPSHOTS_MAX),
        }
    }
}

impl SnapshotTurns {
    pub(super) async fn run<T>(&self, transfer: impl Future<Output = T>) -> T {
        // Acquiring cannot fail, because the semaphores are never closed.
        let _place = self.all.acquire().await;
        let turn = self.fast.acquire().await;
        let yield_turn = async move {
            sleep(TURN).await;
            drop(turn);
            std::future::pending().await
        };
        tokio::select! {
            biased;
            sent = transfer => sent,
            never = yield_turn => never,
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;

    use tokio::time::Instant;

    use super::*;

    /// The seconds at which `count` transfers of this length begin.
    async fn starts(count: usize, seconds: u64) -> Vec<u64> {
        let (turns, begun) = (SnapshotTurns::default(), Instant::now());
        let transfer = || async {
            let start = begun.elapsed().as_secs();
            sleep(Duration::from_secs(seconds)).await;
            start
        };
        let mut starts = join_all((0..count).map(|_| turns.run(transfer()))).await;
        starts.sort_unstable();
        starts
    }

    #[tokio::test(start_paused = true)]
    async fn snapshots_take_turns_and_slow_ones_do_not_hold_up_the_rest() {
        assert_eq!(starts(9, 2).await, [0, 0, 0, 0, 2, 2, 2, 2, 4]);
        let slow = starts(SNAPSHOTS_MAX + 1, 3600).await;
        assert_eq!(slow[3..6], [0, 30, 30]);
        assert_eq!(slow[SNAPSHOTS_MAX], 3600);
    }
}
