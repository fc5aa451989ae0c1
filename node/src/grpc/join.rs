//! How a new node gets the secret of the cluster: the only call that is answered without a certificate.

mod invitations;

use std::sync::Arc;
use std::time::{Duration, Instant};

use consensus::RaftNode;
use metadata::command::{Command, RedeemToken};
use metadata::ids::{LogTime, NodeId};
use metadata::log::{self, MetadataLog as _};
use metadata::query;
use metadata::response::{Rejection, Response as Answer};
use proto::join as wire;
use proto::join::join_server::{Join, JoinServer};
use rpc::status;
use runtime::Clock;
use tonic::{Request, Response, Status};
use trust::{ClusterSecret, Credentials, JoinToken, LiveCredentials, TrustError};

/// How long the cluster may take to decide who gets the secret.
const ANSWER_TIME: Duration = Duration::from_secs(5);

/// A token with the addresses of all members is much shorter. Anybody may send one.
const REQUEST_MAX_BYTES: usize = 32 << 10;

/// As much as `clusterctl` asks for. Who used a token is stored until it expires.
const VALID_MAX: Duration = Duration::from_secs(30 * 24 * 60 * 60);

/// Issues tokens and takes them. Where an operator has an authority of his own there is no secret, and no token.
#[derive(Clone)]
pub struct Tokens {
    raft: Arc<RaftNode>,
    credentials: LiveCredentials,
    clock: Clock,
}

impl Tokens {
    /// Of the cluster with the secret of these.
    pub fn new(raft: Arc<RaftNode>, credentials: LiveCredentials) -> Tokens {
        Tokens::with_clock(raft, credentials, Clock::default())
    }

    pub(crate) fn with_clock(
        raft: Arc<RaftNode>,
        credentials: LiveCredentials,
        clock: Clock,
    ) -> Tokens {
        Tokens {
            raft,
            credentials,
            clock,
        }
    }

    /// To be mounted on the gRPC front.
    pub(super) fn into_service(self) -> JoinServer<Tokens> {
        JoinServer::new(self).max_decoding_message_size(REQUEST_MAX_BYTES)
    }

    /// A token for `node`, good for `valid` of log time. `own_address` is where this node is reached.
    pub(super) fn issue(
        &self,
        node: NodeId,
        valid: Duration,
        own_address: &str,
    ) -> Result<String, Status> {
        let credentials = self.credentials.get();
        secret_of(&credentials)?;
        let valid_ms = lifetime_ms(valid)?;
        let now_ms = self.check_is_new(node)?;
        let members = self.raft.status().members.into_iter();
        let mut addresses: Vec<String> = members.map(|member| member.grpc_address).collect();
        // The one that surely runs is asked first.
        addresses.retain(|address| address != own_address);
        addresses.insert(0, own_address.to_owned());
        let until = (node.0, now_ms.saturating_add(valid_ms));
        JoinToken::issue(&credentials, until, addresses)
            .map_err(|error| Status::internal(error.to_string()))
    }

    /// A number is used once, and so is a token for it. Returns the log time.
    fn check_is_new(&self, node: NodeId) -> Result<u64, Status> {
        let read = log::read(self.raft.as_ref(), |view| {
            let is_known = query::nodes(view)?.iter().any(|known| known.node == node);
            let is_used = is_known || query::is_removed(view, node)?;
            Ok((is_used, query::time(view)?.0))
        });
        match read {
            Ok((false, now)) => Ok(now.0),
            Ok((true, _)) => Err(Status::failed_precondition(format!(
                "node ID {node} is or was in use; node IDs and join tokens cannot be reused"
            ))),
            Err(error) => Err(status::of_view(&error)),
        }
    }

    /// Has the log decide that the token belongs to the data directory that brings it. After that, the same one may ask
    /// again, because it may have crashed before it stored the secret; any other is refused.
    async fn take(&self, redeem: RedeemToken, deadline: Instant) -> Result<(), Status> {
        let outcome = self
            .raft
            .propose(Command::RedeemToken(redeem), "", deadline);
        match outcome.await {
            Ok(outcome) => match outcome.response {
                Answer::Rejected(rejection) => Err(refused(&rejection)),
                _ => Ok(()),
            },
            // Whatever it was, and also when nobody knows whether it was applied: asking again is right.
            Err(error) => Err(Status::unavailable(error.to_string())),
        }
    }
}

/// What a token gives away. Not while it is being replaced: whoever has the old secret, and should not, could make a token
/// with it and get the new one.
fn secret_of(credentials: &Credentials) -> Result<&ClusterSecret, Status> {
    match &credentials.secret {
        None => Err(status::of_trust(&TrustError::NoSecret)),
        Some(secret) if secret.is_being_replaced() => Err(Status::unavailable(
            "secret rotation is in progress; join tokens cannot be used until it completes",
        )),
        Some(secret) => Ok(secret),
    }
}

fn lifetime_ms(valid: Duration) -> Result<u64, Status> {
    if valid > VALID_MAX {
        let reason = "join token lifetime must be at most 30 days";
        return Err(Status::invalid_argument(reason));
    }
    Ok(u64::try_from(valid.as_millis()).unwrap_or(u64::MAX))
}

fn refused(rejection: &Rejection) -> Status {
    status::of_rejection(rejection, rejection.to_string())
}

/// As data directories are named. Whoever has a token must not fill the log with anything else.
fn is_disk_id(text: &str) -> bool {
    text.len() == 32 && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

#[tonic::async_trait]
impl Join for Tokens {
    async fn redeem(
        &self,
        request: Request<wire::RedeemRequest>,
    ) -> Result<Response<wire::RedeemReply>, Status> {
        let credentials = self.credentials.get();
        let secret = secret_of(&credentials)?;
        let caller = request.remote_addr();
        let address = caller.map_or_else(|| "unknown".into(), |caller| caller.ip().to_string());
        let wire::RedeemRequest { token, disk_id } = request.into_inner();
        if trust::Invitation::is_token(&token) {
            self.accept(&token, secret, address).await?;
            return Ok(Response::new(wire::RedeemReply {
                secret: secret.to_text(),
            }));
        }
        let token = JoinToken::verify(&token, secret)
            .map_err(|error| Status::permission_denied(error.to_string()))?;
        if !is_disk_id(&disk_id) {
            return Err(Status::invalid_argument("disk ID is missing or malformed"));
        }
        // Only who has a token makes the cluster work, and nothing is written for one that cannot be good any more.
        let deadline = runtime::now() + ANSWER_TIME;
        let caught_up = self.raft.barrier(deadline).await;
        caught_up.map_err(|error| Status::unavailable(error.to_string()))?;
        let now_ms = self.check_is_new(NodeId(token.node))?;
        if now_ms >= token.expires_at_ms {
            return Err(refused(&Rejection::TokenExpired));
        }
        let node_id = token.node;
        let redeem = RedeemToken {
            token: token.number,
            expires_at: LogTime(token.expires_at_ms),
            disk_id,
            address: address.clone(),
        };
        if let Err(error) = self.take(redeem, deadline).await {
            tracing::warn!(node_id, address, %error, "a join token was refused");
            return Err(error);
        }
        tracing::info!(
            node_id,
            address,
            "sent the cluster secret to a joining node"
        );
        Ok(Response::new(wire::RedeemReply {
            secret: secret.to_text(),
        }))
    }
}
