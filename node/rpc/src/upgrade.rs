//! The gRPC adapter for holding and finalizing an upgrade.

use std::sync::Arc;

use admin::Admin;
use proto::admin::upgrade_server::Upgrade;
use proto::admin::{UpgradeRequest, UpgradeStatus};
use proto::servers::{self, Handlers};
use tonic::Request;

use super::caller::open;
use super::reply::{OPERATOR, Reply, reply};

pub(super) struct UpgradeService(Admin);

pub(super) fn service(admin: Admin) -> Handlers {
    servers::upgrade(Arc::new(UpgradeService(admin)))
}

#[tonic::async_trait]
impl Upgrade for UpgradeService {
    async fn status(&self, request: Request<UpgradeRequest>) -> Reply<UpgradeStatus> {
        let (admin, who, _) = open(&self.0, request)?;
        reply(admin.upgrade_status(&who).await)
    }

    async fn hold(&self, _: Request<UpgradeRequest>) -> Reply<UpgradeStatus> {
        reply(self.0.hold_upgrade(OPERATOR).await)
    }

    async fn finalize(&self, _: Request<UpgradeRequest>) -> Reply<UpgradeStatus> {
        reply(self.0.finalize_upgrade(OPERATOR).await)
    }
}
