//! REST handlers for maintenance mode.

use axum::{Extension, Json};
use proto::admin::{AccessChange, MaintenanceStatus};
use serde::Deserialize;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::accounts::changed;
use crate::call::Call;
use crate::error::Result;

pub(super) fn routes() -> OpenApiRouter {
    OpenApiRouter::new().routes(routes!(get_maintenance, start_maintenance, end_maintenance))
}

#[derive(Deserialize, ToSchema)]
struct StartMaintenance {
    /// The text that clients and the web UI show: one line of at most 500 characters. If it is absent, the current
    /// message is kept.
    message: Option<String>,
}

/// Get the state of maintenance mode.
#[utoipa::path(get, path = "/maintenance", tag = "operations", responses((status = OK, body = MaintenanceStatus)))]
async fn get_maintenance(call: Extension<Call>) -> Result<Json<MaintenanceStatus>> {
    Ok(Json(call.services.admin.maintenance(&call.who).await?))
}

/// Make the whole cluster read-only, or replace the message.
#[utoipa::path(put, path = "/maintenance", tag = "operations", responses((status = OK, body = AccessChange)))]
async fn start_maintenance(
    call: Extension<Call>,
    Json(wanted): Json<StartMaintenance>,
) -> Result<Json<AccessChange>> {
    let admin = &call.services.admin;
    changed(
        admin
            .start_maintenance(&call.who, wanted.message.as_deref())
            .await,
    )
}

/// End maintenance mode.
#[utoipa::path(delete, path = "/maintenance", tag = "operations", responses((status = OK, body = AccessChange)))]
async fn end_maintenance(call: Extension<Call>) -> Result<Json<AccessChange>> {
    changed(call.services.admin.end_maintenance(&call.who).await)
}
