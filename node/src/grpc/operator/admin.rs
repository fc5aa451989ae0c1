//! Administration: status, checking the state, forming the cluster, adding and removing members, giving and taking votes, moving the
//! leader.

use std::sync::Arc;
use std::time::Duration;

use consensus::{GivenUp, Member, MembershipError, RemoveOptions};
use metadata::ids::NodeId;
use metadata::log::{LogError, MetadataLog as _};
use proto::admin as wire;
use proto::admin::admin_client::AdminClient;
use proto::admin::admin_server::Admin;
use proto::servers::{self, Handlers};
use rpc::{Auditor, state_name, status, was_forwarded};
use tonic::transport::Channel;
use tonic::{Request, Response, Status};
use trust::{Bearer, ClusterSecret};

use super::{AdminParts, check, overview};

/// How long one request may wait for a new member to copy the state. `clusterctl` asks again when that takes longer.
const ADD_TIME: Duration = Duration::from_secs(600);
/// How long one request may wait until a member can vote. Shorter than whoever asks waits: he hears what is missing.
const VOTE_TIME: Duration = Duration::from_secs(60);
/// Longer nobody waits for another leader.
const LONGEST_TRANSFER: Duration = Duration::from_secs(60);
/// How long one request may go on with a removal; a copy whose node does not drop it takes an entry.
const REMOVE_TIME: Duration = Duration::from_secs(600);
/// How long one entry may take.
const DECISION_TIME: Duration = Duration::from_secs(10);
/// After this, the status shows the node's own state as it is.
const STATUS_BARRIER_TIME: Duration = Duration::from_secs(1);
/// Blobs named in one answer, which has to fit into a message; the log of the leader names all.
const LISTED_MAX: usize = 20_000;
/// What an answer of the leader takes besides.
const PASSING_TIME: Duration = Duration::from_secs(2);

/// The admin service of this node.
struct AdminFront {
    parts: AdminParts,
}

pub(super) fn service(parts: AdminParts) -> Handlers {
    servers::admin(Arc::new(AdminFront { parts }))
}

#[tonic::async_trait]
impl Admin for AdminFront {
    async fn status(
        &self,
        request: Request<wire::StatusRequest>,
    ) -> Result<Response<wire::StatusReply>, Status> {
        // An operator expects to see the last command's change, whichever node made it. Status needs no quorum, though.
        let raft = &self.parts.raft;
        let is_operator = matches!(request.extensions().get(), Some(Bearer::Operator));
        let deadline = runtime::now() + STATUS_BARRIER_TIME;
        let lags = is_operator
            && raft.can_serve()
            && matches!(raft.barrier(deadline).await, Err(LogError::Lagging));
        let mut status = overview::of(&self.parts).await?;
        status.is_lagging |= lags;
        Ok(Response::new(status))
    }

    async fn check(
        &self,
        _request: Request<wire::CheckRequest>,
    ) -> Result<Response<wire::CheckReply>, Status> {
        let (raft, stop) = (self.parts.raft.clone(), self.parts.stop.clone());
        Ok(Response::new(check::run(raft, stop).await?))
    }

    async fn init(
        &self,
        request: Request<wire::InitRequest>,
    ) -> Result<Response<wire::InitReply>, Status> {
        let members: Vec<Member> = request
            .into_inner()
            .members
            .into_iter()
            .map(member)
            .collect();
        let formed = self.parts.raft.initialize(&members).await;
        formed.map_err(|error| status::of_membership(&error))?;
        Ok(Response::new(wire::InitReply {}))
    }

    async fn add_member(
        &self,
        request: Request<wire::AddMemberRequest>,
    ) -> Result<Response<wire::AddMemberReply>, Status> {
        let auditor = Auditor::of(&request);
        let passed_on = was_forwarded(&request);
        let wanted = request.into_inner();
        let new = Member {
            node: NodeId(wanted.id),
            grpc_address: wanted.grpc_address.clone(),
        };
        let deadline = runtime::now() + ADD_TIME;
        let raft = &self.parts.raft;
        let added = match wanted.learner {
            // A voter keeps its vote: so one is told where it is now.
            true => {
                let added = raft.add_learner(&new, deadline).await;
                added.map(|()| !raft.is_voter(new.node))
            }
            false => raft.add_voter(&new, deadline).await.map(|votes| !votes),
        };
        match added {
            Ok(learner) => {
                let detail = format!(
                    "{} at {}",
                    if learner { "learner" } else { "voter" },
                    new.grpc_address
                );
                auditor.record("member.add", new.node, &detail).await;
                // Of the leader, not of this node: what the new member must have before it may serve.
                let committed = raft.barrier(deadline).await;
                let log_index = committed
                    .map_err(|error| Status::unavailable(error.to_string()))?
                    .0;
                Ok(Response::new(wire::AddMemberReply {
                    log_index,
                    learner,
                    voters: self.voters(),
                }))
            }
            Err(error) => {
                let asked = (wanted, passed_on, ADD_TIME);
                let (mut client, request) = self.to_leader(error, asked).await?;
                client.add_member(request).await
            }
        }
    }

    async fn issue_join_token(
        &self,
        request: Request<wire::IssueJoinTokenRequest>,
    ) -> Result<Response<wire::IssueJoinTokenReply>, Status> {
        let auditor = Auditor::of(&request);
        let wanted = request.into_inner();
        let (node, valid) = (
            NodeId(wanted.node_id),
            Duration::from_millis(wanted.valid_ms),
        );
        let barrier = self.parts.raft.barrier(runtime::now() + DECISION_TIME);
        barrier
            .await
            .map_err(|error| Status::unavailable(error.to_string()))?;
        let token = self
            .parts
            .tokens
            .issue(node, valid, &self.parts.grpc_address)?;
        auditor.record("member.token", node, "").await;
        Ok(Response::new(wire::IssueJoinTokenReply { token }))
    }

    async fn replace_secret(
        &self,
        request: Request<wire::ReplaceSecretRequest>,
    ) -> Result<Response<wire::ReplaceSecretReply>, Status> {
        let auditor = Auditor::of(&request);
        let asked = request.into_inner();
        let read = |text: &str| ClusterSecret::parse(text).map_err(Status::invalid_argument);
        let (wanted, known) = (read(&asked.wanted)?, read(&asked.known)?);
        let keeper = self.parts.keeper.clone();
        let current = keeper.credentials().get().secret.clone();
        let drops_secret = current.is_some_and(|current| !wanted.has_all_of(&current));
        if let Some(admin) = auditor.0.as_ref().filter(|_| drops_secret) {
            admin.reseal_secrets().await.map_err(status::of_admin)?;
        }
        // Goes on to its end when the operator leaves.
        let replacing = runtime::blocking(move || keeper.replace_secret(&wanted, &known));
        let replaced = replacing
            .await
            .map_err(|error| Status::internal(error.to_string()))?;
        replaced.map_err(|error| status::of_trust(&error))?;
        if drops_secret {
            auditor
                .record("certs.rotate", self.parts.raft.node_id(), "")
                .await;
        }
        Ok(Response::new(wire::ReplaceSecretReply {}))
    }

    async fn change_vote(
        &self,
        request: Request<wire::ChangeVoteRequest>,
    ) -> Result<Response<wire::ChangeVoteReply>, Status> {
        let auditor = Auditor::of(&request);
        let passed_on = was_forwarded(&request);
        let wanted = request.into_inner();
        let node = NodeId(wanted.node_id);
        let raft = &self.parts.raft;
        let deadline = runtime::now() + VOTE_TIME;
        let changed = match wanted.vote {
            true => raft.promote(node, deadline).await,
            false => raft.demote(node, wanted.allow_few, deadline).await,
        };
        match changed {
            Ok(()) => {
                let action = if wanted.vote {
                    "member.promote"
                } else {
                    "member.demote"
                };
                auditor.record(action, node, "").await;
                Ok(Response::new(wire::ChangeVoteReply {
                    voters: self.voters(),
                }))
            }
            Err(error) => {
                let asked = (wanted, passed_on, VOTE_TIME);
                let (mut client, request) = self.to_leader(error, asked).await?;
                client.change_vote(request).await
            }
        }
    }

    async fn drain(
        &self,
        request: Request<wire::DrainRequest>,
    ) -> Result<Response<wire::DrainReply>, Status> {
        let passed_on = was_forwarded(&request);
        let wanted = request.into_inner();
        let node = NodeId(wanted.node_id);
        let drained = self
            .parts
            .raft
            .drain(node, wanted.draining, runtime::now() + DECISION_TIME);
        match drained.await {
            Ok(status) => Ok(Response::new(wire::DrainReply {
                state: state_name(status.state).to_owned(),
                blobs: status.held.blobs,
                bytes: status.held.bytes,
                needed_blobs: status.needed.blobs,
                needed_bytes: status.needed.bytes,
            })),
            Err(error) => {
                let asked = (wanted, passed_on, DECISION_TIME);
                let (mut client, request) = self.to_leader(error, asked).await?;
                client.drain(request).await
            }
        }
    }

    async fn remove_member(
        &self,
        request: Request<wire::RemoveMemberRequest>,
    ) -> Result<Response<wire::RemoveMemberReply>, Status> {
        let auditor = Auditor::of(&request);
        let passed_on = was_forwarded(&request);
        let wanted = request.into_inner();
        let (autopilot, node) = (&self.parts.autopilot, NodeId(wanted.node_id));
        let mut is_moving_vote = false;
        if self.parts.raft.is_leader() {
            let noted = autopilot.note_removal_by_operator(node);
            noted.await.map_err(status::of_autopilot)?;
            is_moving_vote = autopilot
                .is_moving_vote(node)
                .map_err(status::of_autopilot)?;
        }
        match self.remove(&wanted).await {
            Err(MembershipError::TooFewVoters { .. } | MembershipError::Busy) if is_moving_vote => {
                Err(Status::unavailable(format!(
                    "autopilot has not yet promoted a spare node to replace node {node} as a voter"
                )))
            }
            Ok(given_up) => {
                let detail = if wanted.force { "forced" } else { "" };
                auditor
                    .record("member.remove", wanted.node_id, detail)
                    .await;
                Ok(Response::new(removed(&given_up, self.voters())))
            }
            Err(error) => {
                let asked = (wanted, passed_on, REMOVE_TIME);
                let (mut client, request) = self.to_leader(error, asked).await?;
                client.remove_member(request).await
            }
        }
    }

    async fn transfer_leader(
        &self,
        request: Request<wire::TransferLeaderRequest>,
    ) -> Result<Response<wire::TransferLeaderReply>, Status> {
        let auditor = Auditor::of(&request);
        let passed_on = was_forwarded(&request);
        let wanted = request.into_inner();
        let time = Duration::from_millis(wanted.timeout_ms).min(LONGEST_TRANSFER);
        let raft = &self.parts.raft;
        let to = wanted.to.map(NodeId);
        match raft.transfer_leadership(to, runtime::now() + time).await {
            Ok(leader) => {
                auditor.record("leader.transfer", leader, "").await;
                Ok(Response::new(wire::TransferLeaderReply {
                    leader_id: leader.0,
                }))
            }
            Err(error) => {
                let asked = (wanted, passed_on, time);
                let (mut client, request) = self.to_leader(error, asked).await?;
                client.transfer_leader(request).await
            }
        }
    }
}

impl AdminFront {
    /// Who votes, as this node knows: all of it when it has just made a change itself.
    fn voters(&self) -> Vec<u64> {
        let members = self.parts.raft.status().members.into_iter();
        let voters = members.filter(|member| member.is_voter);
        voters.map(|member| member.node.0).collect()
    }

    /// What it takes to ask the leader, so that an operator may ask any node; or the error, when no other node could do
    /// better, or one has been asked already.
    async fn to_leader<T>(
        &self,
        error: MembershipError,
        (wanted, passed_on, time): (T, bool, Duration),
    ) -> Result<(AdminClient<Channel>, Request<T>), Status> {
        let raft = &self.parts.raft;
        let leader = match error {
            MembershipError::NotLeader {
                leader: Some(leader),
            } if !passed_on => leader,
            // Nothing else is in the way of losing its own vote: this node gives leadership away.
            MembershipError::Leads { .. } => raft
                .transfer_leadership(None, runtime::now() + DECISION_TIME)
                .await
                .map_err(|error| status::of_membership(&error))?,
            error => return Err(status::of_membership(&error)),
        };
        // The leader, who has as long, says what is missing.
        let members = self.parts.members();
        let (channel, request) = members
            .forward(Some(leader), wanted, time + PASSING_TIME)
            .await?;
        let client = AdminClient::new(channel);
        Ok((client, request))
    }

    async fn remove(
        &self,
        wanted: &wire::RemoveMemberRequest,
    ) -> Result<Vec<GivenUp>, MembershipError> {
        let node = NodeId(wanted.node_id);
        let options = RemoveOptions {
            force: wanted.force,
            allow_few: wanted.allow_few,
        };
        self.parts
            .raft
            .remove(node, options, runtime::now() + REMOVE_TIME)
            .await
    }
}

fn removed(given_up: &[GivenUp], voters: Vec<u64>) -> wire::RemoveMemberReply {
    let listed = given_up.iter().take(LISTED_MAX);
    wire::RemoveMemberReply {
        voters,
        given_up_blobs: given_up.len() as u64,
        given_up: listed
            .map(|blob| wire::GivenUpBlob {
                digest: blob.digest.to_string(),
                copies: blob.copies,
            })
            .collect(),
    }
}

fn member(wire: wire::InitMember) -> Member {
    Member {
        node: NodeId(wire.id),
        grpc_address: wire.grpc_address,
    }
}
