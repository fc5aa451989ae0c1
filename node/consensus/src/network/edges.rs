//! What the leader does differently for edges: fewer and smaller heartbeats, and snapshots in turns. See decision 68.

use std::time::Duration;

use openraft::raft::{AppendEntriesRequest, AppendResult};
use proto::raft as wire;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tonic::Status;

use super::client::{Connection, Rpc, failed};
use super::peers::Lane;
use super::pipeline::Call;
use crate::types::TypeConfig;

/// A quarter of the time after which an edge with the default timeouts has lost its quorum (rule 10.9).
const HEARTBEAT_INTERVAL_MAX: Duration = Duration::from_millis(450);
const HEARTBEATS_PER_INTERVAL: u32 = 3;

/// Snapshots that may compete with pushes for the leader's CPU and link.
const FAST_SNAPSHOTS: usize = 4;
/// A snapshot that takes longer is limited by the edge's own link, and lets the next one start.
const TURN: Duration = Duration::from_secs(30);
/// Each has a thread and a few MiB of buffers.
const SNAPSHOTS_MAX: usize = 32;

/// The heartbeats to one edge.
#[derive(Default)]
pub(super) struct Heartbeats {
    sent_at: Option<Instant>,
    /// A unary call comes first, and again after each failure: only that can fence a node, and every version has it.
    has_responded: bool,
    stream: Option<Call>,
}

impl Connection {
    pub(super) fn is_to_edge(&self) -> bool {
        self.peers.is_edge(self.target) && !self.quorum.is_voter(self.target)
    }

    /// Holds the heartbeat back until it is due. openraft drops those that come up meanwhile.
    pub(super) async fn send_edge_heartbeat(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        usual_interval: Duration,
    ) -> Rpc<AppendResult<TypeConfig>> {
        let interval = HEARTBEAT_INTERVAL_MAX.min(usual_interval * HEARTBEATS_PER_INTERVAL);
        if let Some(sent_at) = self.heartbeats.sent_at {
            sleep_until(sent_at + interval).await;
        }
        self.heartbeats.sent_at = Some(Instant::now());
        let result = if self.heartbeats.has_responded {
            self.append_on_stream(request).await
        } else {
            self.append_unary(request).await
        };
        self.heartbeats.has_responded = matches!(result, Ok(Ok(_)));
        if !self.heartbeats.has_responded {
            self.heartbeats.stream = None;
        }
        result
    }

    async fn append_on_stream(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
    ) -> Rpc<AppendResult<TypeConfig>> {
        let (message, sent) = self.prepare(request);
        let response = timeout(self.control_timeout, self.exchange(message)).await;
        let response = response.unwrap_or_else(|_| Err(Status::deadline_exceeded("timed out")));
        self.conclude(&sent, response.map_err(failed)?)
    }

    async fn exchange(
        &mut self,
        message: wire::AppendRequest,
    ) -> Result<wire::AppendResponse, Status> {
        let (route, ended) = (self.route(), || Status::unavailable("the call has ended"));
        // Also for an open stream, because this fails for a blocked link.
        self.peers
            .client(Lane::Control, self.target, &route.address)?;
        let open = self.heartbeats.stream.take();
        let mut stream = if let Some(open) = open.filter(|open| open.route == route) {
            open.requests.try_send(message).map_err(|_| ended())?;
            open
        } else {
            self.open_call(Lane::Control, route, message).await?
        };
        let response = stream.responses.message().await?.ok_or_else(ended)?;
        self.heartbeats.stream = Some(stream);
        Ok(response)
    }
}

/// Spreads out the snapshots for edges that all return at once.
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
        // They are never closed.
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
