//! The UI page that turns maintenance mode on and off.

use askama::Template;
use axum::response::Response;
use axum::routing::{get, post};
use axum::{Extension, Form, Router};
use proto::admin::MaintenanceStatus;
use serde::Deserialize;

use super::page::{described, page, redirect};
use crate::call::Call;
use crate::draft::Draft;
use crate::error::Result;

const PATH: &str = "/ui/maintenance";

pub(super) fn routes() -> Router {
    Router::new()
        .route(PATH, get(show).post(start))
        .route("/ui/maintenance/end", post(end))
}

#[derive(Template)]
#[template(path = "maintenance.html")]
struct MaintenancePage<'a> {
    status: MaintenanceStatus,
    draft: &'a Draft,
}

impl MaintenancePage<'_> {
    /// Returns the text that was refused, if there is one, and otherwise the current message.
    fn message(&self) -> &str {
        match self.draft.get("message") {
            "" => &self.status.message,
            refused => refused,
        }
    }
}

#[derive(Deserialize)]
struct Fields {
    message: String,
}

async fn show(call: Extension<Call>) -> Result<Response> {
    call.who.authorize()?;
    let content = MaintenancePage {
        status: call.services.admin.maintenance(&call.who).await?,
        draft: &call.draft,
    };
    page("Maintenance", "maintenance", &content)
}

async fn start(call: Extension<Call>, Form(fields): Form<Fields>) -> Result<Response> {
    let admin = &call.services.admin;
    let change = admin
        .start_maintenance(&call.who, Some(&fields.message))
        .await;
    let notice = described(change, "Maintenance mode is on.".to_owned());
    redirect(&call, PATH, notice)
}

async fn end(call: Extension<Call>) -> Result<Response> {
    let change = call.services.admin.end_maintenance(&call.who).await;
    let notice = described(change, "Maintenance mode is off.".to_owned());
    redirect(&call, PATH, notice)
}
