//! Sends requests to the cluster's members on behalf of `clusterctl`, the web UI and the REST API.

use std::time::Duration;

use admin::AdminError;
use admin::cluster::Nodes;
use async_trait::async_trait;
use futures::future::join_all;
use metadata::ids::NodeId;
use metadata::log::MetadataLog as _;
use proto::admin as wire;
use proto::admin::admin_client::AdminClient;
use proto::admin::diagnostics_client::DiagnosticsClient;
use rpc::{Members, was_forwarded};
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};

use super::{AdminParts, overview};

/// How long to wait for a member's status before it is shown as unreachable.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
const FORWARD_TIMEOUT: Duration = Duration::from_secs(10);

impl AdminParts {
    pub(crate) fn members(&self) -> Members {
        Members::new(self.raft.clone(), self.dialer.clone())
    }

    /// Collects a result from every member, by running `own` on this node and `call` against the others. The result is
    /// `None` for a member that fails.
    async fn on_all<T, F: Future<Output = Result<Response<T>, Status>>>(
        &self,
        own: impl Future<Output = Option<T>>,
        call: impl Fn(Channel) -> F + Copy,
    ) -> Vec<(NodeId, Option<T>)> {
        let members = self.members();
        let others = join_all(members.fan_out(members.others(), STATUS_TIMEOUT, call));
        let (own, others) = tokio::join!(own, others);
        let others = others.into_iter().map(|(node, reply)| (node, reply.ok()));
        others.chain([(self.raft.node_id(), own)]).collect()
    }

    /// Returns the reason why a reachable member refused the status request. A node that lost its data fails the
    /// certificate check because it has no node ID, so this function sends such a node a second request to ask why it
    /// is waiting.
    async fn refusal(&self, node: NodeId, status: &Status) -> Option<String> {
        let refusal = rpc::refusal(status)?;
        let ask = async {
            trust::refused_certificate(status)?;
            let mut client =
                crate::membership::seeds::connect(&self.raft.address_of(node)?, &self.dialer)
                    .await
                    .ok()?;
            let waits = client.identify(wire::IdentifyRequest {}).await.err()?;
            let is_from_lobby =
                waits.code() == Code::Unavailable && std::error::Error::source(&waits).is_none();
            is_from_lobby.then(|| waits.message().to_owned())
        };
        let reason = tokio::time::timeout(STATUS_TIMEOUT, Box::pin(ask)).await;
        Some(reason.ok().flatten().unwrap_or(refusal))
    }

    /// Prepares to forward `request`, and returns a channel to the leader with the request to send. Returns `None` if
    /// this node must respond itself.
    pub(super) async fn forward<T: Clone>(
        &self,
        request: &Request<T>,
    ) -> Result<Option<(Channel, Request<T>)>, Status> {
        if self.raft.is_leader() || !self.raft.has_quorum() || was_forwarded(request) {
            return Ok(None);
        }
        let message = request.get_ref().clone();
        self.members()
            .forward(None, message, FORWARD_TIMEOUT)
            .await
            .map(Some)
    }
}

fn failed(status: Status) -> AdminError {
    match status.code() {
        Code::FailedPrecondition => AdminError::Precondition(status.message().to_owned()),
        Code::Internal => AdminError::Internal(status.message().to_owned()),
        _ => AdminError::Unavailable(status.message().to_owned()),
    }
}

#[async_trait]
impl Nodes for AdminParts {
    async fn statuses(&self) -> admin::Result<(wire::StatusReply, Vec<wire::StatusReply>)> {
        self.statuses_within(STATUS_TIMEOUT).await
    }

    async fn statuses_within(
        &self,
        timeout: Duration,
    ) -> admin::Result<(wire::StatusReply, Vec<wire::StatusReply>)> {
        let mut own = overview::of(self).await.map_err(failed)?;
        let members = self.members();
        let call = |channel| async {
            AdminClient::new(channel)
                .status(wire::StatusRequest {})
                .await
        };
        let replies = join_all(members.fan_out(members.others(), timeout, call)).await;
        let (mut others, mut refused) = (Vec::new(), Vec::new());
        for (node, reply) in replies {
            match reply {
                Ok(reply) => others.push(reply),
                Err(status) => {
                    refused.push(async move { (node, self.refusal(node, &status).await) })
                }
            }
        }
        for (node, refusal) in join_all(refused).await {
            if let Some(member) = own.members.iter_mut().find(|member| member.id == node.0) {
                member.refusal = refusal.unwrap_or_default();
            }
        }
        Ok((own, others))
    }

    async fn usages(&self) -> Vec<(NodeId, Option<wire::LocalUsage>)> {
        let call = |channel| async {
            DiagnosticsClient::new(channel)
                .usage(wire::LocalUsageRequest {})
                .await
        };
        let own = self.reporter.collector.disks.usage();
        self.on_all(async { own.await.ok() }, call).await
    }

    async fn requests(
        &self,
        wanted: &wire::ListRequestsRequest,
    ) -> Vec<(NodeId, Option<wire::RequestList>)> {
        let call = |channel| async move {
            DiagnosticsClient::new(channel)
                .list_requests(wanted.clone())
                .await
        };
        let own = self.reporter.own_requests(wanted);
        self.on_all(async { Some(own) }, call).await
    }

    async fn collect_on_leader(&self) -> admin::Result<wire::GcRound> {
        let reply = rpc::collect_on_leader(&self.members())
            .await
            .map_err(failed)?;
        Ok(reply.into_inner().round.unwrap_or_default())
    }
}
