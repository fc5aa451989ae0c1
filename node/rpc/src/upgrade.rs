//! The gRPC adapter for holding and finalizing an upgrade.

use admin::Admin;
use proto::admin::upgrade_server::{Upgrade, UpgradeServer};
use proto::admin::{UpgradeRequest, UpgradeStatus};
use proto::servers;
use tonic::Request;

use super::reply::{OPERATOR, Reply, reply};

pub(super) struct UpgradeService(Admin);

pub(super) fn service(admin: Admin) -> servers::Server<UpgradeServer<UpgradeService>> {
    servers::upgrade(UpgradeService(admin))
}

#[tonic::async_trait]
impl Upgrade for UpgradeService {
    async fn status(&self, _: Request<UpgradeRequest>) -> Reply<UpgradeStatus> {
        reply(self.0.upgrade_status(OPERATOR).await)
    }

    async fn hold(&self, _: Request<UpgradeRequest>) -> Reply<UpgradeStatus> {
        reply(self.0.hold_upgrade(OPERATOR).await)
    }

    async fn finalize(&self, _: Request<UpgradeRequest>) -> Reply<UpgradeStatus> {
        reply(self.0.finalize_upgrade(OPERATOR).await)
    }
}
