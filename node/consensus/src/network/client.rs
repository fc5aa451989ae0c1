//! openraft's network over tonic.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::{BoxStream, Stream, StreamExt as _};
use metadata::ids::NodeId;
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, stream_append_sequential};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{EntryPayload, OptionalSend, RaftNetworkFactory, RaftNetworkV2};
use proto::raft as wire;
use proto::raft::raft_client::RaftClient;
use tonic::transport::Channel;
use tonic::{Response, Status};

use crate::divergence::History;
use crate::network::convert::{self, Malformed};
use crate::network::heartbeats::Heartbeats;
use crate::network::pace::paced;
use crate::network::peers::{Lane, Peers, Route};
use crate::network::pipeline::Pipeline;
use crate::quorum::QuorumContact;
use crate::snapshot::outgoing::Outgoing;
use crate::snapshot::{Snapshot, SnapshotData};
use crate::types::{LogEntry, LogId, NodeAddress, TypeConfig, Vote};

/// Entries in one message at most, unless a single one is larger.
const APPEND_BYTES: usize = 8 << 20;
/// A slow link carries up to 8 MiB, and a follower writes and syncs them, before it answers; given up too early, the same
/// would be sent for ever. The connection notices a dead peer. Heartbeats have their own lane, so this costs no election.
pub(super) const APPEND_TIMEOUT: Duration = Duration::from_secs(180);

pub(super) type Rpc<T> = Result<T, RPCError<TypeConfig>>;

/// Makes connections for openraft.
pub(crate) struct Network {
    pub(crate) history: History,
    pub(crate) peers: Arc<Peers>,
    pub(crate) outgoing: Arc<Outgoing>,
    pub(crate) quorum: Arc<QuorumContact>,
    /// For heartbeats, votes and transfers. openraft itself waits for a response without limit.
    pub(crate) control_timeout: Duration,
}

/// One lane to one node. A leader keeps it while it leads, and the node may move meanwhile.
pub(crate) struct Connection {
    pub(super) peers: Arc<Peers>,
    pub(super) outgoing: Arc<Outgoing>,
    pub(super) target: NodeId,
    pub(super) quorum: Arc<QuorumContact>,
    history: History,
    pub(super) control_timeout: Duration,
    pub(super) heartbeats: Heartbeats,
    in_membership: String,
    pub(super) lane: Lane,
}

impl Network {
    fn connection(&self, target: u64, node: &NodeAddress, lane: Lane) -> Connection {
        Connection {
            peers: self.peers.clone(),
            outgoing: self.outgoing.clone(),
            quorum: self.quorum.clone(),
            history: self.history.clone(),
            control_timeout: self.control_timeout,
            target: NodeId(target),
            in_membership: node.grpc_address.clone(),
            lane,
            heartbeats: Heartbeats::default(),
        }
    }
}

impl Connection {
    /// A client for one call, wherever the node is now.
    pub(super) fn client(&self, lane: Lane) -> Rpc<RaftClient<Channel>> {
        let client = self.peers.client(lane, self.target, &self.route().address);
        client.map_err(failed)
    }

    /// Sends every append, as soon as the link has room.
    pub(crate) fn pipeline(
        &mut self,
        input: impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    ) -> BoxStream<'_, Rpc<AppendResult<TypeConfig>>> {
        let stopped = self.peers.stopped.clone().cancelled_owned();
        Pipeline::run(self, input).take_until(stopped).boxed()
    }

    pub(super) fn route(&self) -> Route {
        let known = Some(self.in_membership.as_str());
        let address = self.peers.address(self.target.0, known).unwrap_or_default();
        self.peers.route(&address)
    }

    pub(super) fn prepare(
        &self,
        mut request: AppendEntriesRequest<TypeConfig>,
    ) -> (wire::AppendRequest, Sent) {
        let is_shortened = shorten(&mut request.entries);
        let last = request.entries.last().map(|entry| entry.log_id);
        let sent = Sent {
            previous: request.prev_log_id,
            matched: last.or(request.prev_log_id),
            term: request.vote.leader_id.term,
            is_shortened,
        };
        let acknowledged = self.peers.acknowledged(self.target, sent.term);
        let mut message = convert::append_to_wire(request, acknowledged);
        message.applied = self.history.latest();
        if self.lane == Lane::Control {
            message.sent_unix_ms = self.peers.clock.unix_ms();
        }
        if let Some(age) = self.quorum.acknowledged() {
            // The metrics forget it when this node is deposed.
            self.quorum.note(Some(age));
            message.quorum_age_ms = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
        }
        (message, sent)
    }

    pub(super) fn conclude(
        &self,
        sent: &Sent,
        response: wire::AppendResponse,
    ) -> Rpc<AppendResult<TypeConfig>> {
        let response = convert::append_response_from_wire(response, sent.previous, sent.matched);
        let response = response.map_err(malformed)?;
        if let Ok(Some(matched)) = response {
            self.peers
                .note_acknowledged(self.target, sent.term, matched.index);
        }
        Ok(response)
    }
}

/// An append, as far as its response needs it.
pub(super) struct Sent {
    previous: Option<LogId>,
    /// Where the follower's log matches if it succeeds.
    matched: Option<LogId>,
    term: u64,
    pub(super) is_shortened: bool,
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Connection;

    async fn new_client(&mut self, target: u64, node: &NodeAddress) -> Connection {
        self.connection(target, node, Lane::Entries)
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &NodeAddress) -> Connection {
        self.connection(target, node, Lane::Control)
    }

    async fn new_snapshot_client(&mut self, target: u64, node: &NodeAddress) -> Connection {
        self.connection(target, node, Lane::Snapshots)
    }
}

/// Makes one call on `$lane` of `$connection` and gives up after `$timeout`.
macro_rules! call {
    ($connection:ident, $lane:expr, $method:ident, $message:expr, $timeout:expr) => {{
        let request = $connection.peers.request($connection.target, $message);
        let answer = match $connection.client($lane) {
            Ok(mut client) => {
                answered(tokio::time::timeout($timeout, client.$method(request)).await)
            }
            Err(error) => Err(error),
        };
        let reachability = &$connection.peers.reachability;
        reachability.note($connection.target, answer.as_ref().err());
        answer
    }};
}

impl Connection {
    pub(super) async fn append_unary(
        &self,
        request: AppendEntriesRequest<TypeConfig>,
    ) -> Rpc<AppendResult<TypeConfig>> {
        let timeout = if self.lane == Lane::Control {
            self.control_timeout
        } else {
            APPEND_TIMEOUT
        };
        let (message, sent) = self.prepare(request);
        let response = call!(self, self.lane, append, message, timeout)?;
        self.conclude(&sent, response)
    }
}

pub(super) fn answered<T>(
    answer: Result<Result<Response<T>, Status>, tokio::time::error::Elapsed>,
) -> Rpc<T> {
    match answer {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => Err(failed(status)),
        Err(elapsed) => Err(RPCError::Network(NetworkError::new(&elapsed))),
    }
}

/// `Unreachable` makes openraft back off; other failures are tried again at once.
pub(super) fn failed(status: Status) -> RPCError<TypeConfig> {
    let reason = match std::error::Error::source(&status) {
        Some(source) => trust::no_connection(source),
        None => status.message().to_owned(),
    };
    match status.code() {
        tonic::Code::Unavailable
        | tonic::Code::FailedPrecondition
        | tonic::Code::InvalidArgument => RPCError::Unreachable(Unreachable::from_string(reason)),
        _ => RPCError::Network(NetworkError::from_string(reason)),
    }
}

pub(super) fn malformed(error: Malformed) -> RPCError<TypeConfig> {
    RPCError::Network(NetworkError::new(&error))
}

/// Shortens `entries` to what one message may hold. Returns whether something was left out.
fn shorten(entries: &mut Vec<LogEntry>) -> bool {
    let mut total_bytes = 0;
    let fitting = entries.iter().take_while(|entry| {
        total_bytes += match &entry.payload {
            EntryPayload::Normal(command) => command.0.len(),
            EntryPayload::Blank | EntryPayload::Membership(_) => 0,
        };
        total_bytes <= APPEND_BYTES
    });
    let fitting = fitting.count().max(1);
    let shortened = fitting < entries.len();
    entries.truncate(fitting);
    shortened
}

impl RaftNetworkV2<TypeConfig> for Connection {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Rpc<AppendResult<TypeConfig>> {
        if self.lane == Lane::Control {
            // openraft allows a heartbeat its interval.
            return self.send_heartbeat(request, option.hard_ttl()).await;
        }
        self.append_unary(request).await
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Rpc<BoxStream<'s, Rpc<AppendResult<TypeConfig>>>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        if self.lane != Lane::Entries {
            return stream_append_sequential(self, input, option);
        }
        let (quorum, target) = (self.quorum.clone(), self.target);
        let input = paced(input, self.peers.waiting.clone(), target, move || {
            quorum.is_voter(target)
        });
        Box::pin(std::future::ready(Ok(self.pipeline(Box::pin(input)))))
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Rpc<VoteResponse<TypeConfig>> {
        let message = convert::vote_request_to_wire(&request);
        let response = call!(self, Lane::Control, vote, message, self.control_timeout)?;
        convert::vote_response_from_wire(response).map_err(malformed)
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Rpc<VoteResponse<TypeConfig>> {
        let message = convert::vote_request_to_wire(&request);
        let response = call!(self, Lane::Control, pre_vote, message, self.control_timeout)?;
        convert::vote_response_from_wire(response).map_err(malformed)
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Rpc<TransferLeaderResponse<TypeConfig>> {
        let message = convert::transfer_to_wire(&request);
        let response = call!(
            self,
            Lane::Control,
            transfer_leader,
            message,
            self.control_timeout
        )?;
        convert::transfer_response_from_wire(response).map_err(malformed)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        tokio::select! {
            sent = self.send_snapshot(vote, snapshot) => Ok(sent?),
            closed = cancel => Err(StreamingError::Closed(closed)),
        }
    }
}

#[cfg(test)]
mod tests {
    use openraft::entry::RaftEntry;

    use super::*;
    use crate::types::EntryBytes;

    fn entries(sizes: &[usize]) -> Vec<LogEntry> {
        let entry = |(index, size): (usize, &usize)| {
            let id = convert::log_id_from_wire(wire::LogId {
                term: 1,
                node: 1,
                index: index as u64,
            });
            let id: LogId = id;
            LogEntry::new_normal(id, EntryBytes(vec![0; *size].into()))
        };
        sizes.iter().enumerate().map(entry).collect()
    }

    #[test]
    fn a_message_holds_what_fits_and_never_nothing() {
        for (sizes, kept, is_shortened) in [
            (&[][..], 0, false),
            (&[1, 2, 3], 3, false),
            (&[4 << 20, 4 << 20], 2, false),
            (&[4 << 20, 4 << 20, 1], 2, true),
            (&[9 << 20], 1, false),
            (&[9 << 20, 1], 1, true),
        ] {
            let mut entries = entries(sizes);
            assert_eq!(shorten(&mut entries), is_shortened, "{sizes:?}");
            assert_eq!(entries.len(), kept, "{sizes:?}");
        }
    }
}
