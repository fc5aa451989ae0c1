//! The gRPC adapter for the cluster's settings.

use std::sync::Arc;

use admin::Admin;
use proto::admin::settings_server::Settings;
use proto::admin::{AccessChange, ChangeSettingsRequest, ListSettingsRequest, SettingList};
use proto::servers::{self, Handlers};
use tonic::Request;

use super::caller::open;
use super::reply::{Reply, changed, reply};

struct SettingsService(Admin);

pub(super) fn service(admin: Admin) -> Handlers {
    servers::settings(Arc::new(SettingsService(admin)))
}

#[tonic::async_trait]
impl Settings for SettingsService {
    async fn list(&self, request: Request<ListSettingsRequest>) -> Reply<SettingList> {
        let (admin, who, _) = open(&self.0, request)?;
        reply(admin.list_settings(&who).await)
    }

    async fn change(&self, request: Request<ChangeSettingsRequest>) -> Reply<AccessChange> {
        let (admin, who, wanted) = open(&self.0, request)?;
        changed(admin.change_settings(&who, &wanted).await)
    }
}
