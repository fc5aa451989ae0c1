//! Calls to the members on behalf of the web UI and the REST API.

use std::time::Duration;

use admin::AdminError;
use admin::cluster::Nodes;
use async_trait::async_trait;
use proto::admin as wire;
use proto::admin::admin_client::AdminClient;
use tonic::{Code, Status};
use trust::Bearer;

use super::{AdminParts, gc, overview};

/// A member that takes longer is shown as unreachable.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

impl AdminParts {
    async fn status_of(&self, member: &wire::Member) -> Option<wire::StatusReply> {
        let endpoint = self
            .dialer
            .endpoint(&member.grpc_address, Bearer::Node(member.id).name())
            .ok()?;
        let mut client = AdminClient::new(endpoint.connect().await.ok()?);
        Some(
            client
                .status(wire::StatusRequest {})
                .await
                .ok()?
                .into_inner(),
        )
    }
}

fn failed(status: Status) -> AdminError {
    match status.code() {
        Code::FailedPrecondition => AdminError::Precondition(status.message().to_owned()),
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
        let own = overview::of(self).await.map_err(failed)?;
        let others = own.members.iter().filter(|member| member.id != own.node_id);
        let asked =
            others.map(|member| tokio::time::timeout(timeout, Box::pin(self.status_of(member))));
        let others = futures::future::join_all(asked)
            .await
            .into_iter()
            .flatten()
            .flatten()
            .collect();
        Ok((own, others))
    }

    async fn collect_on_leader(&self) -> admin::Result<wire::GcRound> {
        let reply = gc::run_on_leader(&self.raft, &self.dialer, true)
            .await
            .map_err(failed)?;
        Ok(reply.into_inner().round.unwrap_or_default())
    }
}
