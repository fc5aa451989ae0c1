//! REST handlers for the cluster's settings.

use std::collections::HashMap;

use axum::{Extension, Json};
use proto::admin::{AccessChange, ChangeSettingsRequest, SettingList};
use serde::Deserialize;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::accounts::changed;
use crate::call::Call;
use crate::error::Result;

pub(super) fn routes() -> OpenApiRouter {
    OpenApiRouter::new().routes(routes!(list_settings, change_settings))
}

#[derive(Default, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
struct ChangeSettings {
    /// The new values by key, each as text, such as `{"auth.token_lifetime_ms": "10min"}`.
    set: HashMap<String, String>,
    /// The keys that return to their defaults.
    unset: Vec<String>,
}

/// List the cluster's settings, without secrets.
#[utoipa::path(get, path = "/settings", tag = "operations", responses((status = OK, body = SettingList)))]
async fn list_settings(call: Extension<Call>) -> Result<Json<SettingList>> {
    Ok(Json(call.services.admin.list_settings(&call.who).await?))
}

/// Set and unset settings in one step.
#[utoipa::path(post, path = "/settings", tag = "operations", responses((status = OK, body = AccessChange)))]
async fn change_settings(
    call: Extension<Call>,
    Json(ChangeSettings { set, unset }): Json<ChangeSettings>,
) -> Result<Json<AccessChange>> {
    let (admin, request) = (&call.services.admin, ChangeSettingsRequest { set, unset });
    changed(admin.change_settings(&call.who, &request).await)
}
