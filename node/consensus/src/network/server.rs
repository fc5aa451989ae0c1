//! The gRPC service of a node: what its peers may ask.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use metadata::codec;
use metadata::command::Command;
use metadata::ids::NodeId;
use metadata::view::ViewError;
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult, VoteRequest};
use proto::raft as wire;
use proto::raft::raft_server::{Raft, RaftServer};
use storage::failpoints::hit;
use tonic::{Request, Response, Status, Streaming};
use trust::Bearer;

use crate::error::Obstacle;
use crate::forward::Attempt;
use crate::network::convert::{self, Malformed};
use crate::network::peers::{CLUSTER_HEADER, DISK_HEADER, TARGET_HEADER};
use crate::network::streams::Responses;
use crate::node::RaftNode;
use crate::options::{MAX_ENTRY_BYTES, MAX_MESSAGE_BYTES, Member};
use crate::standing::Standing;
use crate::types::TypeConfig;

/// The service that peers of `node` call; to be mounted on its gRPC front.
pub fn service(node: Arc<RaftNode>) -> RaftServer<Service> {
    RaftServer::new(Service { node })
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES)
}

/// Answers the peers of one node.
#[derive(Clone)]
pub struct Service {
    pub(super) node: Arc<RaftNode>,
}

type Answer<T> = Result<Response<T>, Status>;

pub(super) fn malformed(error: Malformed) -> Status {
    Status::invalid_argument(error.to_string())
}

pub(super) fn stopped(error: impl std::fmt::Display) -> Status {
    Status::unavailable(format!("raft: {error}"))
}

pub(super) fn diverged() -> Status {
    Status::failed_precondition(
        "this node has diverged: it has applied different log entries than the leader",
    )
}

impl Service {
    /// A call must mean this node and come from its cluster: addresses get mixed up, and two clusters
    /// restored from one backup must never merge.
    fn check<T>(&self, request: &Request<T>, is_from_leader: bool) -> Result<(), Status> {
        let headers = request.metadata();
        let meant = headers
            .get(TARGET_HEADER)
            .and_then(|value| value.to_str().ok());
        if meant != Some(self.node.options.node.to_string().as_str()) {
            return Err(Status::failed_precondition(
                "node ID mismatch: the request is for another node",
            ));
        }
        let theirs = headers
            .get(CLUSTER_HEADER)
            .and_then(|value| value.to_str().ok());
        let disk = headers
            .get(DISK_HEADER)
            .and_then(|value| value.to_str().ok());
        let other_disk = disk.filter(|disk| *disk != self.node.options.disk_id);
        match (theirs, self.node.cluster.peers.cluster()) {
            (Some(theirs), Some(ours)) if theirs != ours => {
                if let Some(Bearer::Node(caller)) = Self::bearer(request) {
                    self.node.strangers.note_rival(NodeId(caller), theirs);
                }
                if let Some(disk) = other_disk {
                    self.node.refuse_cluster(theirs, disk);
                }
                return Err(Status::failed_precondition(
                    "the caller belongs to another cluster",
                ));
            }
            _ => {}
        }
        if other_disk.is_some() {
            if self.node.believes_disk_claim(is_from_leader) {
                self.node.refuse_disk();
            }
            return Err(Status::failed_precondition(
                "disk ID mismatch: this node is registered with another disk",
            ));
        }
        Ok(())
    }

    /// Raft itself answers only after [`RaftNode::join`] found that this disk may take part.
    pub(super) fn check_joined<T>(&self, request: &Request<T>) -> Result<(), Status> {
        self.check(request, false)?;
        if self.node.history.has_diverged() {
            return Err(diverged());
        }
        match self.node.has_joined() {
            true => Ok(()),
            false => Err(Status::failed_precondition("this node has not joined yet")),
        }
    }

    /// What the front found out about the caller; nothing in tests without one.
    pub(super) fn bearer<T>(request: &Request<T>) -> Option<Bearer> {
        request.extensions().get().copied()
    }

    /// The caller will wait until it has applied what is committed now.
    pub(super) fn note_waiting(&self, caller: Option<Bearer>) {
        self.node.cluster.peers.waiting.note(caller);
    }

    /// The request for Raft, and how long ago a quorum acknowledged its sender.
    pub(super) fn accept_append(
        &self,
        request: wire::AppendRequest,
        bearer: Option<Bearer>,
    ) -> Result<(AppendEntriesRequest<TypeConfig>, Duration), Status> {
        let (acknowledged, checksum) = (request.acknowledged, request.applied);
        let quorum_age = Duration::from_millis(request.quorum_age_ms);
        if request.sent_unix_ms > 0 {
            let peers = &self.node.cluster.peers;
            peers.skew.note(request.sent_unix_ms, peers.clock.unix_ms());
        }
        let request = convert::append_from_wire(request).map_err(malformed)?;
        speaks_for_itself(bearer, request.vote.leader_id.node_id)?;
        let leader = request.vote.leader_id;
        if self.node.went_back(leader, acknowledged).map_err(stopped)? {
            return Err(Status::failed_precondition(
                "this node lost acknowledged log entries",
            ));
        }
        if !self
            .node
            .shares_history(&request, checksum)
            .map_err(stopped)?
        {
            return Err(diverged());
        }
        Ok((request, quorum_age))
    }

    /// Checks a request for a vote or a pre-vote, and converts it for Raft.
    fn accept_vote(
        &self,
        request: Request<wire::VoteRequest>,
    ) -> Result<VoteRequest<TypeConfig>, Status> {
        self.check_joined(&request)?;
        let bearer = Self::bearer(&request);
        let request = convert::vote_request_from_wire(request.into_inner()).map_err(malformed)?;
        speaks_for_itself(bearer, request.vote.leader_id.node_id)?;
        if !self.node.ballot.lock().allows(request.last_log_id) {
            return Err(Status::failed_precondition(
                "this node withholds its vote, because it started from a copy that may be out of date",
            ));
        }
        Ok(request)
    }

    pub(super) fn conclude_append(
        &self,
        response: AppendResult<TypeConfig>,
        quorum_age: Duration,
    ) -> wire::AppendResponse {
        if !matches!(response, Err(AppendError::HigherVote(_))) {
            self.node.quorum.note(Some(quorum_age));
        }
        convert::append_response_to_wire(response)
    }

    pub(super) async fn own_standing(&self) -> Result<wire::StandingResponse, Status> {
        let standing = Standing::of(&self.node.cluster, &self.node.log).await;
        let standing = standing.map_err(|error| Status::internal(error.to_string()))?;
        Ok(standing.to_wire(self.node.applied()))
    }

    fn not_leader(&self) -> wire::NotLeader {
        wire::NotLeader {
            leader: self.node.cluster.leader().map_or(0, |leader| leader.node.0),
        }
    }
}

/// Who calls must be who speaks: a node has one vote, its own (CVE-2021-37219 is of servers that took any certificate).
pub(super) fn speaks_for_itself(bearer: Option<Bearer>, speaker: u64) -> Result<(), Status> {
    match bearer {
        Some(bearer) if bearer != Bearer::Node(speaker) => Err(Status::permission_denied(format!(
            "the certificate identifies {bearer}, but the request is from node {speaker}"
        ))),
        _ => Ok(()),
    }
}

/// What may be proposed for `bearer`.
fn check_entry(entry: &Bytes, bearer: Option<Bearer>) -> Result<(), Status> {
    let not_an_entry = || Status::invalid_argument("malformed log entry");
    if entry.len() > MAX_ENTRY_BYTES {
        return Err(not_an_entry());
    }
    // An entry that cannot be decoded would stop every node when it is applied: it must not enter the log.
    let entry = codec::decode_entry(entry.clone()).map_err(|_| not_an_entry())?;
    match entry.command.inner() {
        Command::RegisterNode(registered) => speaks_for_itself(bearer, registered.node.0),
        _ => Ok(()),
    }
}

#[tonic::async_trait]
impl Raft for Service {
    async fn append(&self, request: Request<wire::AppendRequest>) -> Answer<wire::AppendResponse> {
        self.check(&request, true)?;
        self.check_joined(&request)?;
        let bearer = Self::bearer(&request);
        let (request, quorum_age) = self.accept_append(request.into_inner(), bearer)?;
        let response = self.node.cluster.raft.append_entries(request).await;
        Ok(Response::new(
            self.conclude_append(response.map_err(stopped)?, quorum_age),
        ))
    }

    type AppendStreamStream = Responses<wire::AppendResponse>;

    async fn append_stream(
        &self,
        call: Request<Streaming<wire::AppendRequest>>,
    ) -> Answer<Self::AppendStreamStream> {
        self.check_joined(&call)?;
        Ok(Response::new(self.appends(call)))
    }

    async fn vote(&self, request: Request<wire::VoteRequest>) -> Answer<wire::VoteResponse> {
        let request = self.accept_vote(request)?;
        let response = self
            .node
            .cluster
            .raft
            .vote(request)
            .await
            .map_err(stopped)?;
        Ok(Response::new(convert::vote_response_to_wire(&response)))
    }

    async fn pre_vote(&self, request: Request<wire::VoteRequest>) -> Answer<wire::VoteResponse> {
        let request = self.accept_vote(request)?;
        let response = self
            .node
            .cluster
            .raft
            .pre_vote(request)
            .await
            .map_err(stopped)?;
        Ok(Response::new(convert::vote_response_to_wire(&response)))
    }

    async fn transfer_leader(
        &self,
        request: Request<wire::TransferLeaderRequest>,
    ) -> Answer<wire::TransferLeaderResponse> {
        self.check_joined(&request)?;
        let bearer = Self::bearer(&request);
        let request = convert::transfer_from_wire(request.into_inner()).map_err(malformed)?;
        speaks_for_itself(bearer, request.from_leader().leader_id.node_id)?;
        let response = self
            .node
            .cluster
            .raft
            .handle_transfer_leader(request)
            .await
            .map_err(stopped)?;
        Ok(Response::new(convert::transfer_response_to_wire(response)))
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<wire::SnapshotChunk>>,
    ) -> Answer<wire::SnapshotResponse> {
        self.check_joined(&request)?;
        let bearer = Self::bearer(&request);
        let (node, parts) = (self.node.clone(), request.into_inner());
        // A task of its own: the installation goes on when the leader does not wait for it.
        let taking = async move { node.take_snapshot(bearer, parts).await };
        let taken = self.node.tasks.run("raft snapshot", taking).await;
        taken.map_err(stopped)?.map(Response::new)
    }

    async fn snapshot_progress(
        &self,
        request: Request<wire::SnapshotProgressRequest>,
    ) -> Answer<wire::SnapshotProgressResponse> {
        self.check_joined(&request)?;
        self.node.snapshot_progress().map(Response::new)
    }

    async fn forward(
        &self,
        request: Request<wire::ForwardRequest>,
    ) -> Answer<wire::ForwardResponse> {
        use wire::forward_response::Result as Wire;
        self.check_joined(&request)?;
        let bearer = Self::bearer(&request);
        let request = request.into_inner();
        check_entry(&request.entry, bearer)?;
        let failed = |error: std::io::Error| Status::internal(error.to_string());
        hit("forward_before_propose").map_err(failed)?;
        let deadline = runtime::now() + Duration::from_millis(request.timeout_ms);
        let result = match self
            .node
            .cluster
            .propose_here(request.entry, deadline)
            .await
        {
            Attempt::Done(outcome) => Wire::Outcome(codec::encode_outcome(&outcome)),
            Attempt::NotProposed(Obstacle::NoQuorum) => Wire::NoQuorum(wire::Empty {}),
            Attempt::NotProposed(_) => Wire::NotLeader(self.not_leader()),
            Attempt::Unknown => Wire::Unknown(wire::Empty {}),
            Attempt::Stopped(error) => return Err(stopped(error)),
        };
        self.note_waiting(bearer);
        hit("forward_before_answer").map_err(failed)?;
        Ok(Response::new(wire::ForwardResponse {
            result: Some(result),
        }))
    }

    async fn read_index(
        &self,
        request: Request<wire::ReadIndexRequest>,
    ) -> Answer<wire::ReadIndexResponse> {
        use wire::read_index_response::Result as Wire;
        self.check_joined(&request)?;
        self.note_waiting(Self::bearer(&request));
        // A follower that believes this node leads must not be sent on: it would wait for two hops.
        if !self.node.cluster.is_leader() {
            let result = Wire::NotLeader(self.not_leader());
            return Ok(Response::new(wire::ReadIndexResponse {
                result: Some(result),
            }));
        }
        let result = match self.node.reads.read_index().await {
            Ok(index) => Wire::Index(index.0),
            Err(Obstacle::NoQuorum) => Wire::NoQuorum(wire::Empty {}),
            Err(_) => Wire::NotLeader(self.not_leader()),
        };
        Ok(Response::new(wire::ReadIndexResponse {
            result: Some(result),
        }))
    }

    async fn standing(
        &self,
        request: Request<wire::StandingRequest>,
    ) -> Answer<wire::StandingResponse> {
        self.check_joined(&request)?;
        self.note_waiting(Self::bearer(&request));
        self.own_standing().await.map(Response::new)
    }

    type StandingStreamStream = Responses<wire::StandingResponse>;

    async fn standing_stream(
        &self,
        call: Request<Streaming<wire::StandingRequest>>,
    ) -> Answer<Self::StandingStreamStream> {
        self.check_joined(&call)?;
        Ok(Response::new(self.standings(call)))
    }

    async fn probe(&self, request: Request<wire::ProbeRequest>) -> Answer<wire::ProbeResponse> {
        self.check(&request, false)?;
        let bearer = Self::bearer(&request);
        let request = request.into_inner();
        let asking = NodeId(request.node);
        speaks_for_itself(bearer, asking.0)?;
        let failed = |error: ViewError| Status::internal(error.to_string());
        let is_forgotten = self.node.has_forgotten(&request).await.map_err(failed)?;
        let answer = self.node.answer_probe(asking).map_err(failed)?;
        // A caller with another disk is not the member that has moved. A call would stop it before it could fence itself.
        if ["", &request.disk_id].contains(&&*answer.registered_disk_id) {
            self.node.look_for_caller(Member {
                node: asking,
                grpc_address: request.grpc_address,
            });
        }
        Ok(Response::new(wire::ProbeResponse {
            is_forgotten,
            ..answer
        }))
    }
}

#[cfg(test)]
mod tests {
    use metadata::command::RegisterNode;
    use metadata::entry::Entry;
    use metadata::ids::Timestamp;
    use metadata::profile::NodeProfile;
    use tonic::Code;

    use super::*;
    use crate::tests::TestCluster;

    /// A call with the certificate of node 2.
    fn by_second<T>(node: &RaftNode, message: T) -> Request<T> {
        let mut request = node.cluster.peers.request(node.options.node, message);
        request.extensions_mut().insert(Bearer::Node(2));
        request
    }

    fn registration(node: u64) -> wire::ForwardRequest {
        let registered = RegisterNode {
            node: NodeId(node),
            http_address: "http:80".into(),
            grpc_address: "grpc:80".into(),
            disk_id: "disk".into(),
            profile: NodeProfile::default(),
        };
        let entry = codec::encode_entry(&Entry {
            proposed_at: Timestamp(0),
            subject: String::new(),
            request: None,
            command: Command::RegisterNode(registered),
        });
        wire::ForwardRequest {
            entry,
            timeout_ms: 10_000,
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_node_hands_over_and_registers_only_itself() {
        let cluster = TestCluster::formed(1).await;
        let node = cluster.node(1);
        let service = Service { node: node.clone() };
        for (speaker, expected) in [(2, None), (3, Some(Code::PermissionDenied))] {
            let vote = wire::Vote {
                term: 0,
                node: speaker,
                committed: true,
            };
            let transfer = wire::TransferLeaderRequest {
                from: Some(vote),
                to: speaker,
                last: None,
            };
            let transferred = service.transfer_leader(by_second(node, transfer)).await;
            assert_eq!(transferred.err().map(|refused| refused.code()), expected);
            let registered = service.forward(by_second(node, registration(speaker)));
            let refused = registered.await.err();
            assert_eq!(refused.map(|refused| refused.code()), expected);
        }
    }
}
