//! REST handlers for cluster status, garbage collection, events, webhooks and snapshots.

use std::time::Duration;

use admin::EventFilter;
use admin::catalog::Accuracy;
use admin::cluster::ClusterMap;
use admin::gc::DryRun;
use axum::extract::{Path, Query};
use axum::{Extension, Json};
use http::StatusCode;
use http::request::Parts;
use proto::admin::{
    AccessChange, AddWebhookReply, AddWebhookRequest, EventFeed, GcRound, GcStatusReply,
    HealthVerdict, ListRequestsRequest, ListWebhooksReply, RequestList, UsageReport,
};
use proto::record::Event;
use proto::resource::SnapshotRecord;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::accounts::changed;
use super::content::{After, PAGE};
use crate::call::Call;
use crate::error::Result;

pub(super) fn routes() -> OpenApiRouter {
    OpenApiRouter::new()
        .routes(routes!(get_cluster))
        .routes(routes!(get_health))
        .routes(routes!(list_requests))
        .routes(routes!(get_usage))
        .routes(routes!(get_gc))
        .routes(routes!(dry_run_gc))
        .routes(routes!(run_gc))
        .routes(routes!(pause_gc))
        .routes(routes!(resume_gc))
        .routes(routes!(explain_gc))
        .routes(routes!(list_events))
        .routes(routes!(list_audit_events))
        .routes(routes!(list_webhooks, add_webhook))
        .routes(routes!(remove_webhook))
        .routes(routes!(test_webhook))
        .routes(routes!(list_snapshots))
}

#[derive(Deserialize, ToSchema)]
struct Pause {
    reason: String,
}

#[derive(Serialize, ToSchema)]
struct Explanation {
    /// The explanation, as human-readable sentences.
    lines: Vec<String>,
}

#[derive(Deserialize, IntoParams)]
struct Requests {
    /// Filters by repository, with a pattern such as `team/*`.
    repository: Option<String>,
    /// Filters by the account that made the request, with a pattern such as `robot:*`.
    principal: Option<String>,
    /// Filters by request ID, as returned in the `X-Request-Id` header.
    id: Option<String>,
    /// Filters by outcome: `refused`, `not-found`, `failed` or `slow`.
    kind: Option<String>,
    /// The maximum number of requests to return: 50 by default, at most 1000.
    limit: Option<u32>,
    /// With `account`, the busiest accounts of the last five minutes are listed instead of requests.
    #[param(inline)]
    by: Option<RequestsBy>,
}

#[derive(Deserialize, ToSchema, PartialEq)]
#[serde(rename_all = "lowercase")]
enum RequestsBy {
    Account,
}

#[derive(Deserialize, ToSchema, PartialEq)]
#[serde(rename_all = "lowercase")]
enum UsageBy {
    Repository,
    Team,
}

#[derive(Deserialize, IntoParams)]
struct Usage {
    /// The repositories to report on, as a pattern such as `team/*`. Defaults to all that the caller administers or
    /// owns.
    pattern: Option<String>,
    /// The maximum number of repositories to list: 100 by default, at most 10,000.
    limit: Option<usize>,
    /// With `team`, the report lists teams and their growth instead of categories, repositories and nodes.
    #[param(inline)]
    by: Option<UsageBy>,
    /// The number of days of each team's history: 30 by default, at most 400.
    days: Option<u32>,
}

#[derive(Deserialize, IntoParams)]
struct Feed {
    /// Return events after this sequence number. Pass the `next` value of the previous response. The default, 0, starts
    /// at the oldest event.
    since: Option<u64>,
    /// How many seconds to wait if there is no new event yet, at most 30.
    wait: Option<u64>,
    /// The maximum number of events to return: 100 by default, at most 1000.
    limit: Option<usize>,
    /// Filters by action, with a pattern such as `manifest.*`.
    action: Option<String>,
    /// Filters by the changed object, with a pattern such as `team/*`.
    target: Option<String>,
}

#[derive(Deserialize, IntoParams)]
struct Audit {
    /// The pagination cursor: the `next` value of the previous page.
    before: Option<u64>,
    /// The maximum number of events to return: 100 by default, at most 1000.
    limit: Option<usize>,
    /// Filters by the account that made the change, with a pattern such as `robot:*`.
    principal: Option<String>,
    /// Filters by action, with a pattern such as `*.delete`.
    action: Option<String>,
    /// Filters by the changed object, with a pattern such as `team/*`.
    target: Option<String>,
    /// Only events from this time on. The time is in UTC, such as `2026-12-24` or `2026-12-24T18:00:00Z`.
    #[serde(alias = "from")]
    since: Option<String>,
    /// Only events before this time. A date includes the whole day.
    until: Option<String>,
}

#[derive(Serialize, ToSchema)]
struct AuditPage {
    /// The matching events, newest first. A page may be empty even if more pages follow.
    events: Vec<Event>,
    /// The value to pass as `before` to get the next page. Absent on the last page.
    next: Option<u64>,
    /// Notes to show to the caller if their permissions limit the list. Empty otherwise.
    notes: Vec<String>,
}

/// The last 1000 exported and the last 1000 imported snapshots, oldest first.
#[derive(Serialize, ToSchema)]
struct Snapshots {
    exported: Vec<SnapshotRecord>,
    imported: Vec<SnapshotRecord>,
}

/// Get the cluster's nodes and their state. Works without a quorum.
#[utoipa::path(get, path = "/cluster", tag = "operations", responses((status = OK, body = ClusterMap)))]
async fn get_cluster(call: Extension<Call>) -> Result<Json<ClusterMap>> {
    Ok(Json(call.services.cluster.map(&call.who).await?))
}

/// Get the cluster's health and its background jobs. Works without a quorum, and responds with 200 even if the cluster
/// is unhealthy.
#[utoipa::path(get, path = "/health", tag = "operations", responses((status = OK, body = HealthVerdict)))]
async fn get_health(call: Extension<Call>) -> Result<Json<HealthVerdict>> {
    Ok(Json(call.services.cluster.health(&call.who).await?))
}

/// List the latest refused, failed and slow requests of all nodes. Works without a quorum.
#[utoipa::path(get, path = "/requests", tag = "operations", params(Requests), responses((status = OK, body = RequestList)))]
async fn list_requests(
    call: Extension<Call>,
    Query(wanted): Query<Requests>,
) -> Result<Json<RequestList>> {
    let wanted = ListRequestsRequest {
        repository: wanted.repository.unwrap_or_default(),
        principal: wanted.principal.unwrap_or_default(),
        request_id: wanted.id.unwrap_or_default(),
        kind: wanted.kind.unwrap_or_default(),
        limit: wanted.limit.unwrap_or(0),
        by_account: wanted.by == Some(RequestsBy::Account),
    };
    Ok(Json(
        call.services.cluster.requests(&call.who, &wanted).await?,
    ))
}

/// Get storage usage by category, by repository and by node, or by team.
#[utoipa::path(get, path = "/usage", tag = "operations", params(Usage), responses((status = OK, body = UsageReport)))]
async fn get_usage(
    call: Extension<Call>,
    Query(wanted): Query<Usage>,
) -> Result<Json<UsageReport>> {
    let (pattern, limit) = (
        wanted.pattern.unwrap_or_default(),
        wanted.limit.unwrap_or(PAGE),
    );
    let (catalog, days) = (&call.services.catalog, wanted.days.unwrap_or(0));
    Ok(Json(if wanted.by == Some(UsageBy::Team) {
        catalog
            .usage_by_team(&call.who, &pattern, (limit, days), Accuracy::Exact)
            .await?
    } else {
        catalog.usage(&call.who, &pattern, limit).await?
    }))
}

/// Get the state of garbage collection.
#[utoipa::path(get, path = "/gc", tag = "operations", responses((status = OK, body = GcStatusReply)))]
async fn get_gc(call: Extension<Call>) -> Result<Json<GcStatusReply>> {
    Ok(Json(call.services.gc.status(&call.who).await?))
}

/// List what garbage collection will remove, and when.
#[utoipa::path(get, path = "/gc/dry-run", tag = "operations", params(After), responses((status = OK, body = DryRun)))]
async fn dry_run_gc(call: Extension<Call>, Query(page): Query<After>) -> Result<Json<DryRun>> {
    Ok(Json(
        call.services
            .gc
            .dry_run(&call.who, page.after.as_deref())
            .await?,
    ))
}

/// Run one round of garbage collection, which removes the data that is due now.
#[utoipa::path(post, path = "/gc/run", tag = "operations", responses((status = OK, body = GcRound)))]
async fn run_gc(call: Extension<Call>) -> Result<Json<GcRound>> {
    Ok(Json(call.services.gc.run(&call.who).await?))
}

/// Pause garbage collection.
#[utoipa::path(post, path = "/gc/pause", tag = "operations", responses((status = NO_CONTENT)))]
async fn pause_gc(call: Extension<Call>, Json(pause): Json<Pause>) -> Result<StatusCode> {
    call.services.gc.pause(&call.who, &pause.reason).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Resume garbage collection.
#[utoipa::path(post, path = "/gc/resume", tag = "operations", responses((status = NO_CONTENT)))]
async fn resume_gc(call: Extension<Call>) -> Result<StatusCode> {
    call.services.gc.resume(&call.who).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Explain why a blob or manifest is kept, or when it was removed.
#[utoipa::path(get, path = "/gc/explain/{digest}", tag = "operations", responses((status = OK, body = Explanation)))]
async fn explain_gc(
    call: Extension<Call>,
    Path(digest): Path<String>,
) -> Result<Json<Explanation>> {
    Ok(Json(Explanation {
        lines: call.services.gc.explain(&call.who, &digest).await?.lines,
    }))
}

/// Read events in order. Responds with 410 if some events after `since` have already been removed by retention.
#[utoipa::path(get, path = "/events", tag = "events", params(Feed), responses((status = OK, body = EventFeed)))]
async fn list_events(
    mut call: Extension<Call>,
    Query(wanted): Query<Feed>,
    parts: Parts,
) -> Result<Json<EventFeed>> {
    let filter = EventFilter {
        action: wanted.action.unwrap_or_default(),
        target: wanted.target.unwrap_or_default(),
        ..EventFilter::default()
    };
    let (admin, limit) = (call.services.admin.clone(), wanted.limit.unwrap_or(PAGE));
    let feed = admin
        .feed(&call.who, &filter, wanted.since.or(Some(0)), limit)
        .await?;
    let Some(seconds) = wanted
        .wait
        .filter(|_| feed.events.is_empty() && feed.next == feed.latest && !feed.omits_tags)
    else {
        return Ok(Json(feed));
    };
    let wait = admin.wait_for_event(feed.next, Duration::from_secs(seconds));
    call.web.stop.run_until_cancelled(wait).await;
    // Authenticate again, because the caller's access may have been revoked during the wait.
    call.identify(&parts, false, true).await?;
    let next = admin
        .feed(&call.who, &filter, Some(feed.next), limit.min(PAGE))
        .await?;
    // If the caller's permissions changed during the wait, return the earlier, empty result, so that one response does
    // not mix two sets of permissions.
    Ok(Json(if next.scope == feed.scope { next } else { feed }))
}

/// Search the audit log.
#[utoipa::path(get, path = "/audit", tag = "events", params(Audit), responses((status = OK, body = AuditPage)))]
async fn list_audit_events(
    call: Extension<Call>,
    Query(wanted): Query<Audit>,
) -> Result<Json<AuditPage>> {
    let [principal, action, target] =
        [wanted.principal, wanted.action, wanted.target].map(Option::unwrap_or_default);
    let filter = EventFilter {
        principal,
        action,
        target,
        ..call.services.admin.events_between(
            &wanted.since.unwrap_or_default(),
            &wanted.until.unwrap_or_default(),
        )?
    };
    let page = call
        .services
        .admin
        .events(
            &call.who,
            &filter,
            wanted.before,
            wanted.limit.unwrap_or(PAGE),
        )
        .await?;
    Ok(Json(AuditPage {
        events: page.events,
        next: page.next,
        notes: page.notes,
    }))
}

/// List webhooks with their progress.
#[utoipa::path(get, path = "/webhooks", tag = "events", responses((status = OK, body = ListWebhooksReply)))]
async fn list_webhooks(call: Extension<Call>) -> Result<Json<ListWebhooksReply>> {
    Ok(Json(ListWebhooksReply {
        webhooks: call.services.admin.webhooks(&call.who).await?,
    }))
}

/// Add or replace a webhook.
#[utoipa::path(post, path = "/webhooks", tag = "events", responses((status = OK, body = AddWebhookReply)))]
async fn add_webhook(
    call: Extension<Call>,
    Json(request): Json<AddWebhookRequest>,
) -> Result<Json<AddWebhookReply>> {
    let secret = call.services.admin.add_webhook(&call.who, &request).await?;
    Ok(Json(AddWebhookReply {
        secret: secret.unwrap_or_default(),
    }))
}

/// Remove a webhook.
#[utoipa::path(delete, path = "/webhooks/{name}", tag = "events", responses((status = OK, body = AccessChange)))]
async fn remove_webhook(
    call: Extension<Call>,
    Path(name): Path<String>,
) -> Result<Json<AccessChange>> {
    changed(call.services.admin.remove_webhook(&call.who, &name).await)
}

/// Send one test message to a webhook. Fails unless the endpoint accepts it.
#[utoipa::path(post, path = "/webhooks/{name}/test", tag = "events", responses((status = NO_CONTENT)))]
async fn test_webhook(call: Extension<Call>, Path(name): Path<String>) -> Result<StatusCode> {
    call.services.admin.test_webhook(&call.who, &name).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// List the air-gap snapshots that were exported and imported.
#[utoipa::path(get, path = "/snapshots", tag = "operations", responses((status = OK, body = Snapshots)))]
async fn list_snapshots(call: Extension<Call>) -> Result<Json<Snapshots>> {
    let (exported, imported) = call.services.snapshots.list(&call.who).await?;
    Ok(Json(Snapshots { exported, imported }))
}
