//! UI pages for listing and applying releases, and for rewinding tags to an earlier time.

use askama::Template;
use axum::extract::Query;
use axum::response::Response;
use axum::routing::get;
use axum::{Extension, Form, Router};
use proto::admin::{ApplyRequest, NamedRelease, Plan, RewindReply, RewindRequest};
use serde::Deserialize;

use super::page::{example_pattern, page, redirect};
use super::show::{ShowNumber as _, ShowText as _};
use crate::call::Call;
use crate::draft::Draft;
use crate::error::Result;

const SECTION: &str = "releases";
const HISTORY: &str = "/ui/releases";
const APPLY: &str = "/ui/releases/apply";
const REWIND: &str = "/ui/releases/rewind";

pub(super) fn routes() -> Router {
    Router::new()
        .route(HISTORY, get(history).post(roll_back))
        .route(APPLY, get(apply_form).post(apply))
        .route(REWIND, get(rewind_form).post(rewind))
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Fields {
    name: String,
    team: String,
    document: String,
    repositories: String,
    to: String,
    preview: bool,
}

#[derive(Template)]
#[template(path = "releases.html")]
struct HistoryPage {
    items: Vec<NamedRelease>,
}

async fn history(call: Extension<Call>) -> Result<Response> {
    page(
        "Releases",
        SECTION,
        &HistoryPage {
            items: call.services.governance.releases(&call.who).await?,
        },
    )
}

async fn roll_back(call: Extension<Call>, Form(fields): Form<Fields>) -> Result<Response> {
    let done = call
        .services
        .governance
        .roll_back_team_release(&call.who, &fields.name, &fields.team)
        .await;
    redirect(
        &call,
        HISTORY,
        done.map(|done| format!("Rolled back {}.", done.name)),
    )
}

#[derive(Template)]
#[template(path = "release_apply.html")]
struct ApplyPage<'a> {
    document: &'a str,
    example: String,
    plan: Option<Plan>,
}

fn show_apply(call: &Call, document: &str, plan: Option<Plan>) -> Result<Response> {
    if !call.who.is_manager() {
        call.who.authorize()?;
    }
    page(
        "Apply a release",
        SECTION,
        &ApplyPage {
            document,
            example: example_pattern(call).replace('*', "app"),
            plan,
        },
    )
}

async fn apply_form(call: Extension<Call>) -> Result<Response> {
    show_apply(&call, call.draft.get("document"), None)
}

async fn apply(call: Extension<Call>, Form(fields): Form<Fields>) -> Result<Response> {
    let request = ApplyRequest {
        document: fields.document,
        dry_run: fields.preview,
        ..ApplyRequest::default()
    };
    match call
        .services
        .governance
        .apply_release(&call.who, &request)
        .await
    {
        Ok(_) if fields.preview => show_apply(&call, &request.document, call.review.plan()),
        outcome => redirect(
            &call,
            if outcome.is_ok() { HISTORY } else { APPLY },
            outcome.map(|done| format!("Released {}.", done.name)),
        ),
    }
}

#[derive(Template)]
#[template(path = "rewind.html")]
struct RewindPage {
    wanted: Fields,
    example: String,
    reply: RewindReply,
    plan: Plan,
}

fn show_rewind(call: &Call, wanted: Fields, reply: RewindReply) -> Result<Response> {
    if !call.who.is_manager() {
        call.who.authorize()?;
    }
    page(
        "Rewind",
        SECTION,
        &RewindPage {
            wanted,
            example: example_pattern(call),
            reply,
            plan: call.review.plan().unwrap_or_default(),
        },
    )
}

async fn rewind_form(call: Extension<Call>, Query(mut wanted): Query<Fields>) -> Result<Response> {
    let draft: &Draft = &call.draft;
    if !draft.0.is_empty() {
        [wanted.repositories, wanted.to] =
            ["repositories", "to"].map(|key| draft.get(key).to_owned());
    }
    show_rewind(&call, wanted, RewindReply::default())
}

/// Rewinds tags to an earlier time. The result is rendered without a redirect, because the list of skipped tags can be
/// too long for the notice cookie.
async fn rewind(call: Extension<Call>, Form(wanted): Form<Fields>) -> Result<Response> {
    let request = RewindRequest {
        repositories: wanted.repositories.clone(),
        to: wanted.to.clone(),
        dry_run: wanted.preview,
    };
    match call.services.governance.rewind(&call.who, &request).await {
        Ok(reply) => show_rewind(&call, wanted, reply),
        Err(error) => redirect(&call, REWIND, Err(error)),
    }
}
