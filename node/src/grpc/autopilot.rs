//! The gRPC adapter for autopilot.

use std::time::Duration;

use metadata::log::MetadataLog as _;
use proto::admin::autopilot_client::AutopilotClient;
use proto::admin::autopilot_server::{Autopilot, AutopilotServer};
use proto::admin::{AutopilotStatus, AutopilotStatusRequest, ConfigureAutopilotRequest};
use proto::resource::AutopilotSettings;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use super::AdminParts;
use super::access::Reply;
use super::admin::{PASSED_ON, leader_channel, mark_passed_on};
use super::status::of_autopilot;

const FORWARD_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct AutopilotService(AdminParts);

pub(super) fn service(parts: AdminParts) -> AutopilotServer<AutopilotService> {
    AutopilotServer::new(AutopilotService(parts))
}

/// The way to the leader; `None` if this node has to respond itself.
pub(super) async fn forward<T: Clone>(
    parts: &AdminParts,
    request: &Request<T>,
) -> Result<Option<(Channel, Request<T>)>, Status> {
    if parts.raft.is_leader()
        || !parts.raft.has_quorum()
        || request.metadata().contains_key(PASSED_ON)
    {
        return Ok(None);
    }
    let mut forwarded = Request::new(request.get_ref().clone());
    mark_passed_on(&mut forwarded, FORWARD_TIMEOUT);
    Ok(Some((
        leader_channel(&parts.raft, &parts.dialer).await?,
        forwarded,
    )))
}

#[tonic::async_trait]
impl Autopilot for AutopilotService {
    async fn status(&self, request: Request<AutopilotStatusRequest>) -> Reply<AutopilotStatus> {
        if let Some((leader, request)) = forward(&self.0, &request).await? {
            return AutopilotClient::new(leader).status(request).await;
        }
        self.0
            .checks
            .autopilot
            .status()
            .map(Response::new)
            .map_err(of_autopilot)
    }

    async fn configure(
        &self,
        request: Request<ConfigureAutopilotRequest>,
    ) -> Reply<AutopilotSettings> {
        self.0
            .checks
            .autopilot
            .configure(request.into_inner())
            .await
            .map(Response::new)
            .map_err(of_autopilot)
    }
}
