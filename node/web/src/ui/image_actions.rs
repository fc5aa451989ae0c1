//! UI handlers for the forms on an image's page that promote, block and unblock the image.

use admin::AdminError;
use axum::extract::Path;
use axum::response::Response;
use axum::routing::post;
use axum::{Extension, Form, Router};
use http::StatusCode;
use proto::admin::CopyTagRequest;
use responses::HttpError;
use serde::Deserialize;

use super::page::{described, redirect};
use crate::call::Call;
use crate::error::Result;
use crate::names;

pub(super) fn routes() -> Router {
    let image = Router::new()
        .route("/copy", post(copy))
        .route("/block", post(block))
        .route("/unblock", post(unblock));
    Router::new().nest("/ui/repositories/{name}/-/images/{reference}", image)
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Fields {
    target: String,
    reason: String,
}

fn page_of(name: &str, reference: &str) -> String {
    format!("/ui/repositories/{name}/-/images/{reference}")
}

async fn copy(
    call: Extension<Call>,
    Path((name, reference)): Path<(String, String)>,
    Form(fields): Form<Fields>,
) -> Result<Response> {
    let request = CopyTagRequest {
        source: names::image(&name, &reference)?,
        target: fields.target,
        host: call.host().to_owned(),
    };
    let copied = call.services.governance.copy_tag(&call.who, &request).await;
    let path = match &copied {
        Ok(copied) => page_of(&copied.repository, &copied.tag),
        Err(_) => page_of(&name, &reference),
    };
    let notice = copied.map(|one| format!("Copied the image to {}:{}.", one.repository, one.tag));
    // If a rule forbids the copy, show the error on the image's page, where the user can try another target.
    let notice = notice
        .map_err(HttpError::from)
        .map_err(|error| match error.status() {
            StatusCode::FORBIDDEN => AdminError::Precondition(error.message().to_owned()).into(),
            _ => error,
        });
    redirect(&call, &path, notice)
}

async fn block(
    call: Extension<Call>,
    Path((name, reference)): Path<(String, String)>,
    Form(fields): Form<Fields>,
) -> Result<Response> {
    let image = names::image(&name, &reference)?;
    let blocked = call
        .services
        .governance
        .block(&call.who, &image, &fields.reason)
        .await;
    let notice = described(blocked, "Blocked the image.".to_owned());
    redirect(&call, &page_of(&name, &reference), notice)
}

async fn unblock(
    call: Extension<Call>,
    Path((name, reference)): Path<(String, String)>,
) -> Result<Response> {
    let image = names::image(&name, &reference)?;
    let unblocked = call.services.governance.unblock(&call.who, &image).await;
    let notice = described(unblocked, "Lifted the block.".to_owned());
    redirect(&call, &page_of(&name, &reference), notice)
}
