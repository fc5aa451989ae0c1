//! UI pages for upstream registries, sync rules and backups.

use askama::Template;
use axum::response::Response;
use axum::routing::get;
use axum::{Extension, Form, Router};
use metadata::resource::Invalid;
use proto::admin::{
    AddSyncRequest, AddUpstreamRequest, BackupScheduleStatus, SyncStatus, UpstreamStatus,
};
use proto::resource::{RemoteEndpoint, SyncRule, Upstream};
use serde::Deserialize;

use super::page::{described, items, page, redirect};
use super::show::ShowNumber as _;
use crate::call::Call;
use crate::draft::Draft;
use crate::error::Result;

pub(super) fn routes() -> Router {
    Router::new()
        .route("/ui/upstreams", get(upstreams).post(change_upstream))
        .route("/ui/sync", get(syncs).post(change_sync))
        .route("/ui/backups", get(backups))
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Fields {
    action: String,
    name: String,
    url: String,
    username: String,
    password: String,
    direction: String,
    repositories: String,
    prefix: String,
    every: String,
}

impl Fields {
    fn endpoint(&self) -> RemoteEndpoint {
        RemoteEndpoint {
            url: self.url.trim().to_owned(),
            username: self.username.trim().to_owned(),
            ..RemoteEndpoint::default()
        }
    }

    fn sync(&self) -> std::result::Result<AddSyncRequest, Invalid> {
        let every = Some(self.every.trim())
            .filter(|text| !text.is_empty())
            .map(input::duration)
            .transpose()
            .map_err(|error| Invalid(format!("every: {error}")))?;
        let is_push = self.direction == "to";
        let rule = SyncRule {
            endpoint: Some(self.endpoint()),
            is_push,
            on_events: is_push,
            repositories: items(&self.repositories),
            add_prefix: self.prefix.trim().trim_matches('/').to_owned(),
            interval_ms: u64::try_from(every.unwrap_or_default().as_millis()).unwrap_or(u64::MAX),
            ..SyncRule::default()
        };
        Ok(AddSyncRequest {
            name: self.name.trim().to_owned(),
            rule: Some(rule),
            password: self.password.clone(),
            ..AddSyncRequest::default()
        })
    }
}

#[derive(Template)]
#[template(path = "upstreams.html")]
struct UpstreamsPage<'a> {
    items: Vec<UpstreamStatus>,
    draft: &'a Draft,
    host: &'a str,
}

async fn upstreams(call: Extension<Call>) -> Result<Response> {
    let items = call.services.remotes.upstreams(&call.who).await?;
    page(
        "Upstreams",
        "upstreams",
        &UpstreamsPage {
            items,
            draft: &call.draft,
            host: call.host(),
        },
    )
}

async fn change_upstream(call: Extension<Call>, Form(fields): Form<Fields>) -> Result<Response> {
    let (remotes, name) = (&call.services.remotes, fields.name.trim());
    let outcome = if fields.action == "remove" {
        described(
            remotes.remove_upstream(&call.who, name).await,
            format!("Removed {name}."),
        )
    } else {
        let upstream = Upstream {
            endpoint: Some(fields.endpoint()),
            ttl_ms: admin::Remotes::DEFAULT_TTL_MS,
            max_idle_ms: admin::Remotes::DEFAULT_MAX_IDLE_MS,
            ..Upstream::default()
        };
        let request = AddUpstreamRequest {
            name: name.to_owned(),
            upstream: Some(upstream),
            password: fields.password,
            ..AddUpstreamRequest::default()
        };
        described(
            remotes.add_upstream(&call.who, request).await,
            format!(
                "Added {name}. To pull through this upstream, an account needs a grant on {name}/*."
            ),
        )
    };
    redirect(&call, "/ui/upstreams", outcome)
}

#[derive(Template)]
#[template(path = "sync.html")]
struct SyncPage<'a> {
    items: Vec<SyncStatus>,
    draft: &'a Draft,
}

async fn syncs(call: Extension<Call>) -> Result<Response> {
    page(
        "Sync",
        "sync",
        &SyncPage {
            items: call.services.remotes.syncs(&call.who).await?,
            draft: &call.draft,
        },
    )
}

async fn change_sync(call: Extension<Call>, Form(fields): Form<Fields>) -> Result<Response> {
    let (remotes, who, name) = (&call.services.remotes, &call.who, fields.name.trim());
    let outcome = match (fields.action.as_str(), fields.sync()) {
        ("remove", _) => described(
            remotes.remove_sync(who, name).await,
            format!("Removed {name}."),
        ),
        ("run", _) => {
            call.review.proceed_without_plan()?;
            let started = remotes.run_sync(who, name).await;
            started.map(|_| format!("Started {name}."))
        }
        (_, Ok(request)) => described(
            remotes.add_sync(who, request).await,
            match input::duration_note(&fields.every) {
                Some(note) => format!("Added {name}. {note}."),
                None => format!("Added {name}."),
            },
        ),
        (_, Err(error)) => Err(error.into()),
    };
    redirect(&call, "/ui/sync", outcome)
}

#[derive(Template)]
#[template(path = "backups.html")]
struct BackupsPage {
    status: BackupScheduleStatus,
}

impl BackupsPage {
    /// Returns the backup schedule. If none is stored, returns the schedule in the backup progress record, which may
    /// come from the leader's configuration file.
    fn schedule(&self) -> Option<&proto::resource::BackupSchedule> {
        self.status
            .schedule
            .as_ref()
            .or_else(|| self.status.progress.as_ref()?.schedule.as_ref())
    }
}

async fn backups(call: Extension<Call>) -> Result<Response> {
    page(
        "Backups",
        "backups",
        &BackupsPage {
            status: call.services.admin.backup_schedule(&call.who).await?,
        },
    )
}
