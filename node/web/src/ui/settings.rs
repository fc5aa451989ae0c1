//! The UI page that shows and changes the cluster's settings.

use askama::Template;
use axum::response::Response;
use axum::routing::get;
use axum::{Extension, Form, Router};
use proto::admin::{ChangeSettingsRequest, ListedSetting};
use serde::Deserialize;

use super::page::{described, page, redirect};
use crate::call::Call;
use crate::draft::Draft;
use crate::error::Result;

const PATH: &str = "/ui/settings";

pub(super) fn routes() -> Router {
    Router::new().route(PATH, get(show).post(change))
}

#[derive(Template)]
#[template(path = "settings.html")]
struct SettingsPage<'a> {
    settings: Vec<ListedSetting>,
    draft: &'a Draft,
}

#[derive(Deserialize)]
struct Fields {
    key: String,
    /// A form without this field unsets the key.
    value: Option<String>,
}

async fn show(call: Extension<Call>) -> Result<Response> {
    call.who.authorize()?;
    let content = SettingsPage {
        settings: call.services.admin.list_settings(&call.who).await?.settings,
        draft: &call.draft,
    };
    page("Settings", "settings", &content)
}

async fn change(
    call: Extension<Call>,
    Form(Fields { key, value }): Form<Fields>,
) -> Result<Response> {
    let (mut request, done) = (ChangeSettingsRequest::default(), format!("Changed {key}."));
    match value {
        Some(value) => request.set.extend([(key, value)]),
        None => request.unset.push(key),
    }
    let admin = &call.services.admin;
    let change = admin.change_settings(&call.who, &request).await;
    redirect(&call, PATH, described(change, done))
}
