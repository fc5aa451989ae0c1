//! Sends the leader's heartbeats on an open stream, which takes fewer packets than separate calls. Edges get fewer
//! heartbeats than other members (decision 68).

use std::time::Duration;

use openraft::raft::{AppendEntriesRequest, AppendResult};
use proto::raft as wire;
use tokio::time::{Instant, sleep_until, timeout};
use tonic::Status;

use super::client::{Connection, Rpc, answered};
use super::peers::Lane;
use super::pipeline::Call;
use crate::types::TypeConfig;

/// The longest interval between heartbeats to an edge. With the default timeouts, an edge considers the quorum lost
/// after four times this interval (protocols.md, rule 10.9).
const EDGE_INTERVAL_MAX: Duration = Duration::from_millis(450);
const HEARTBEATS_PER_EDGE_INTERVAL: u32 = 3;

/// The state of the heartbeats that the leader sends to one member.
#[derive(Default)]
pub(super) struct Heartbeats {
    sent_at: Option<Instant>,
    /// True if the last heartbeat succeeded, so that the next may use the stream. Otherwise the next is a unary call,
    /// because a node that has lost its disk, and so does not know its cluster, fences itself only on a unary call.
    has_responded: bool,
    stream: Option<Call>,
}

impl Connection {
    /// Sends a heartbeat. For an edge, it first waits until the next heartbeat is due. openraft skips the heartbeats that
    /// it would have sent during the wait.
    pub(super) async fn send_heartbeat(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        usual_interval: Duration,
    ) -> Rpc<AppendResult<TypeConfig>> {
        if let Some(sent_at) = self.heartbeats.sent_at.filter(|_| self.is_to_edge()) {
            let interval = EDGE_INTERVAL_MAX.min(usual_interval * HEARTBEATS_PER_EDGE_INTERVAL);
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
        let (message, sent) = self.prepare(request.clone());
        let outcome = timeout(self.control_timeout, self.exchange(message)).await;
        if let Ok(Err(_)) = outcome {
            // The stream may have broken since the last heartbeat. Retry with a unary call, so that the member does not
            // miss this one.
            return self.append_unary(request).await;
        }
        let response = answered(outcome.map(|sent| sent.map(tonic::Response::new)));
        self.peers
            .reachability
            .note(self.target, response.as_ref().err());
        self.conclude(&sent, response?)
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
