//! The gRPC adapter for maintenance mode.

use std::sync::Arc;

use admin::Admin;
use proto::admin::maintenance_server::Maintenance;
use proto::admin::{AccessChange, MaintenanceRequest, MaintenanceStatus, StartMaintenanceRequest};
use proto::servers::{self, Handlers};
use tonic::Request;

use super::caller::open;
use super::reply::{Reply, changed, reply};

struct MaintenanceService(Admin);

pub(super) fn service(admin: Admin) -> Handlers {
    servers::maintenance(Arc::new(MaintenanceService(admin)))
}

#[tonic::async_trait]
impl Maintenance for MaintenanceService {
    async fn status(&self, request: Request<MaintenanceRequest>) -> Reply<MaintenanceStatus> {
        let (admin, who, _) = open(&self.0, request)?;
        reply(admin.maintenance(&who).await)
    }

    async fn start(&self, request: Request<StartMaintenanceRequest>) -> Reply<AccessChange> {
        let (admin, who, wanted) = open(&self.0, request)?;
        changed(
            admin
                .start_maintenance(&who, wanted.message.as_deref())
                .await,
        )
    }

    async fn end(&self, request: Request<MaintenanceRequest>) -> Reply<AccessChange> {
        let (admin, who, _) = open(&self.0, request)?;
        changed(admin.end_maintenance(&who).await)
    }
}
