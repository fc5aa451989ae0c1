//! The client side of `StandingStream`, which linearizable reads use to confirm who the leader is. A message on an open
//! stream is much cheaper than a separate gRPC call.

use metadata::ids::NodeId;
use proto::raft as wire;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::peers::{Lane, Peers, Route};

/// A stream with this many unanswered requests is closed and opened again.
const UNANSWERED_MAX: usize = 64;

/// A client that sends leadership confirmation requests to one peer.
#[derive(Default)]
pub(crate) struct StandingCall {
    open: Option<Open>,
}

struct Open {
    requests: mpsc::Sender<wire::StandingRequest>,
    responses: Streaming<wire::StandingResponse>,
    /// The number of requests that await a response. Only the response to the last request may be used, because the
    /// peer may have sent the earlier responses before the current read began.
    unanswered: usize,
    route: Route,
}

impl StandingCall {
    /// Sends a request and returns the response to it, skipping the responses to earlier requests. This method is
    /// cancel safe.
    pub(crate) async fn ask(
        &mut self,
        peers: &Peers,
        node: NodeId,
        address: &str,
    ) -> Result<wire::StandingResponse, Status> {
        let route = peers.route(address);
        if let Some(open) = &mut self.open
            && open.route == route
            && open.unanswered < UNANSWERED_MAX
            && open.requests.try_send(wire::StandingRequest {}).is_ok()
        {
            open.unanswered += 1;
            // The stream may have broken while it was idle, so on an error retry below with a new stream.
            if let Ok(response) = open.last_response().await {
                return Ok(response);
            }
        }
        self.open = None;
        let mut client = peers.client(Lane::Control, node, address)?;
        let (requests, outgoing) = mpsc::channel(UNANSWERED_MAX);
        let _ = requests.try_send(wire::StandingRequest {});
        let request = peers.request(node, ReceiverStream::new(outgoing));
        let open = Open {
            requests,
            responses: client.standing_stream(request).await?.into_inner(),
            unanswered: 1,
            route,
        };
        self.open.insert(open).last_response().await
    }
}

impl Open {
    async fn last_response(&mut self) -> Result<wire::StandingResponse, Status> {
        loop {
            let response = self.responses.message().await?;
            let response = response.ok_or_else(|| {
                Status::unavailable("the peer closed the stream before responding")
            })?;
            self.unanswered = self.unanswered.saturating_sub(1);
            if self.unanswered == 0 {
                return Ok(response);
            }
        }
    }
}
