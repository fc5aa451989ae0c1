//! The leader's side of `AppendStream`, which sends many append requests over one gRPC stream. On a high-latency link,
//! several requests are in flight at once.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use futures::{Stream, StreamExt as _};
use openraft::raft::{AppendEntriesRequest, AppendResult};
use prost::Message as _;
use proto::raft as wire;
use runtime::Age as _;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::client::{APPEND_TIMEOUT, Connection, Rpc, Sent, failed};
use super::peers::{Lane, Route};
use crate::types::TypeConfig;

/// Appends are pipelined if the round-trip time is at least this long. On a faster link it is cheaper to wait for each
/// response and then send a larger batch.
const LONG_LINK: Duration = Duration::from_millis(3);
const IN_FLIGHT_MAX: usize = 32;
const IN_FLIGHT_BYTES: usize = 1 << 20;

type Append = AppendEntriesRequest<TypeConfig>;
type Outcome = Rpc<AppendResult<TypeConfig>>;

/// An open `AppendStream`.
pub(super) struct Call {
    pub(super) requests: mpsc::Sender<wire::AppendRequest>,
    pub(super) responses: Streaming<wire::AppendResponse>,
    pub(super) route: Route,
}

impl Connection {
    pub(super) async fn open_call(
        &mut self,
        lane: Lane,
        route: Route,
        first: wire::AppendRequest,
    ) -> Result<Call, Status> {
        let (requests, outgoing) = mpsc::channel(IN_FLIGHT_MAX);
        // Sending cannot fail, because the new channel is empty.
        let _ = requests.try_send(first);
        let mut client = self.peers.client(lane, self.target, &route.address)?;
        let request = self
            .peers
            .request(self.target, ReceiverStream::new(outgoing));
        Ok(Call {
            requests,
            responses: client.append_stream(request).await?.into_inner(),
            route,
        })
    }
}

struct InFlight {
    sent: Sent,
    at: Instant,
    bytes: usize,
}

/// Sends a stream of append requests to one peer. When the pipeline ends, openraft starts a new one from the last
/// acknowledged entry.
pub(super) struct Pipeline<'a, S> {
    connection: &'a mut Connection,
    /// The requests still to be sent, or `None` if this pipeline sends no more requests.
    input: Option<S>,
    call: Option<Call>,
    in_flight: VecDeque<InFlight>,
    shortest_round_trip: Option<Duration>,
}

impl<'a, S: Stream<Item = Append> + Unpin + Send + 'static> Pipeline<'a, S> {
    pub(super) fn run(
        connection: &'a mut Connection,
        input: S,
    ) -> impl Stream<Item = Outcome> + Send + 'a {
        let pipeline = Pipeline {
            connection,
            input: Some(input),
            call: None,
            in_flight: VecDeque::new(),
            shortest_round_trip: None,
        };
        futures::stream::unfold(Some(pipeline), |pipeline| async move {
            let mut pipeline = pipeline?;
            let outcome = pipeline.next().await?;
            let Connection { peers, target, .. } = &*pipeline.connection;
            peers.reachability.note(*target, outcome.as_ref().err());
            let goes_on = matches!(outcome, Ok(Ok(_)));
            Some((outcome, goes_on.then_some(pipeline)))
        })
    }

    async fn next(&mut self) -> Option<Outcome> {
        loop {
            let has_room = self.has_room();
            let request = match (self.in_flight.front(), &mut self.call, &mut self.input) {
                (Some(oldest), Some(call), input) => {
                    let deadline = (oldest.at + APPEND_TIMEOUT).into();
                    let response = tokio::time::timeout_at(deadline, call.responses.message());
                    tokio::select! {
                        biased;
                        response = response => return self.receive(response.unwrap_or_else(|_| Err(timed_out()))),
                        request = async { input.as_mut()?.next().await }, if has_room && input.is_some() => request,
                    }
                }
                (_, _, input) => input.as_mut()?.next().await,
            };
            match request {
                None => self.input = None,
                Some(request) => {
                    if let Some(outcome) = self.send(request).await {
                        return Some(outcome);
                    }
                }
            }
        }
    }

    fn has_room(&self) -> bool {
        self.shortest_round_trip >= Some(LONG_LINK)
            && self.in_flight.len() < IN_FLIGHT_MAX
            && self.in_flight.iter().map(|one| one.bytes).sum::<usize>() < IN_FLIGHT_BYTES
    }

    /// Sends one request. Returns `None` if the request is now in flight, or the error if it has failed.
    async fn send(&mut self, request: Append) -> Option<Outcome> {
        let route = self.connection.route();
        if self.call.take_if(|call| call.route != route).is_some() && !self.in_flight.is_empty() {
            let moved = Status::aborted("the peer's address or our certificate changed");
            return Some(Err(failed(moved)));
        }
        let (message, sent) = self.connection.prepare(request);
        if sent.is_shortened {
            self.input = None;
        }
        let (bytes, at) = (message.encoded_len(), runtime::now());
        if let Err(status) = self.put(message, route).await {
            return Some(Err(failed(status)));
        }
        self.in_flight.push_back(InFlight { sent, at, bytes });
        None
    }

    async fn put(&mut self, message: wire::AppendRequest, route: Route) -> Result<(), Status> {
        if let Some(call) = &self.call {
            // If the stream is closed, ignore the error here. Reading the next response returns the reason.
            let _ = call.requests.try_send(message);
            return Ok(());
        }
        let opened = self.connection.open_call(Lane::Entries, route, message);
        let opened = tokio::time::timeout(APPEND_TIMEOUT, opened).await;
        self.call = Some(opened.map_err(|_| timed_out())??);
        Ok(())
    }

    /// Handles the response to the oldest request in flight. Returns `None` if the peer has closed the stream, for
    /// example because it is shutting down.
    fn receive(
        &mut self,
        response: Result<Option<wire::AppendResponse>, Status>,
    ) -> Option<Outcome> {
        let response = match response {
            Ok(response) => response?,
            Err(status) => return Some(Err(failed(status))),
        };
        let InFlight { sent, at, .. } = self.in_flight.pop_front()?;
        let shortest = self.shortest_round_trip.unwrap_or(Duration::MAX);
        // Keep the estimate of the round-trip time at no less than 1/32 of the latest sample, so that the estimate
        // rises if the link becomes slower.
        self.shortest_round_trip = Some(shortest.min(at.age()).max(at.age() / 32));
        Some(self.connection.conclude(&sent, response))
    }
}

fn timed_out() -> Status {
    Status::deadline_exceeded("timed out waiting for an append")
}
