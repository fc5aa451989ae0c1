//! The gRPC adapter for autopilot.

use std::sync::Arc;

use proto::admin::autopilot_client::AutopilotClient;
use proto::admin::autopilot_server::Autopilot;
use proto::admin::{AutopilotStatus, AutopilotStatusRequest, ConfigureAutopilotRequest};
use proto::resource::AutopilotSettings;
use proto::servers::{self, Handlers};
use rpc::{Reply, status::of_autopilot};
use tonic::{Request, Response};

use super::AdminParts;

pub(super) struct AutopilotService(AdminParts);

pub(super) fn service(parts: AdminParts) -> Handlers {
    servers::autopilot(Arc::new(AutopilotService(parts)))
}

#[tonic::async_trait]
impl Autopilot for AutopilotService {
    async fn status(&self, request: Request<AutopilotStatusRequest>) -> Reply<AutopilotStatus> {
        if let Some((leader, request)) = self.0.forward(&request).await? {
            return AutopilotClient::new(leader).status(request).await;
        }
        let status = self.0.autopilot.status().map_err(of_autopilot)?;
        Ok(Response::new(AutopilotStatus {
            survival: self.0.checks.survival().await,
            zone_survival: self.0.checks.zone_survival().await,
            ..status
        }))
    }

    async fn configure(
        &self,
        request: Request<ConfigureAutopilotRequest>,
    ) -> Reply<AutopilotSettings> {
        self.0
            .autopilot
            .configure(request.into_inner())
            .await
            .map(Response::new)
            .map_err(of_autopilot)
    }
}
