//! Limits the load that edges (caching learners) put on the leader. They get fewer and smaller heartbeats, and only a
//! few receive a snapshot at a time. See decision 68.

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

/// The longest interval between heartbeats to an edge. With the default timeouts, an edge considers the quorum lost
/// after four times this interval (protocols.md, rule 10.9).
const HEARTBEAT_INTERVAL_MAX: Duration = Duration::from_millis(450);
const HEARTBEATS_PER_INTERVAL: u32 = 3;

/// The maximum number of concurrent snapshot transfers to edges, counting only transfers that began less than `TURN`
/// ago. These transfers compete with pushes for the leader's CPU and bandwidth.
const FAST_SNAPSHOTS: usize = 4;
/// After this time, a transfer no longer counts against `FAST_SNAPSHOTS`. Such a slow transfer is limited by the edge's
/// own link rather than by the leader, so another transfer may start.
const TURN: Duration = Duration::from_secs(30);
/// The maximum number of concurrent snapshot transfers to edges. Each transfer uses a thread and a few MiB of buffers.
const SNAPSHOTS_MAX: usize = 32;

/// The state of the heartbeats that the leader sends to one edge.
#[derive(Default)]
pub(super) struct Heartbeats {
    sent_at: Option<Instant>,
    /// True if the last heartbeat succeeded, in which case the next heartbeat may use the stream. Otherwise the next
    /// heartbeat is a unary call, because every version supports unary calls, and only a unary call can fence a node.
    has_responded: bool,
    stream: Option<Call>,
}

impl Connection {
    pub(super) fn is_to_edge(&self) -> bool {
        self.peers.is_edge(self.target) && !self.quorum.is_voter(self.target)
    }

    /// Waits until the edge's next heartbeat is due, and then sends it. openraft skips the heartbeats that it would
    /// have sent during the wait.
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
        let (route, ended) = (self.route(), || {
            Status::unavailable("the heartbeat stream was closed")
        });
        // Look the client up even if the stream is already open, because the lookup fails if the link to the peer is
        // blocked.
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
