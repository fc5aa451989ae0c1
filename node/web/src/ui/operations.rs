//! UI pages for the cluster, garbage collection, webhooks and snapshots.

use admin::airgap::TrustedKeys;
use admin::cluster::{ClusterMap, MappedNode};
use admin::gc::DryRun;
use askama::Template;
use axum::extract::Query;
use axum::response::Response;
use axum::routing::{get, post};
use axum::{Extension, Form, Router};
use metadata::resource::Stored;
use proto::admin::{AddWebhookRequest, DiskForecast, GcStatusReply, JobStatus, WebhookStatus};
use proto::resource::{SnapshotRecord, TrustedKey};
use serde::Deserialize;

use super::accounts::SecretPage;
use super::page::{described, example_pattern, items, page, redirect};
use super::show::{ShowNumber as _, ShowText as _};
use crate::call::Call;
use crate::draft::Draft;
use crate::error::Result;

const SNAPSHOTS_SHOWN: usize = 50;

pub(super) fn routes() -> Router {
    Router::new()
        .route("/ui/cluster", get(cluster))
        .route("/ui/gc", get(gc))
        .route("/ui/gc/run", post(run_gc))
        .route("/ui/gc/pause", post(pause_gc))
        .route("/ui/gc/resume", post(resume_gc))
        .route("/ui/webhooks", get(webhooks).post(add_webhook))
        .route("/ui/webhooks/remove", post(remove_webhook))
        .route("/ui/webhooks/test", post(test_webhook))
        .route("/ui/snapshots", get(snapshots))
}

#[derive(Template)]
#[template(path = "cluster.html")]
struct ClusterPage {
    map: ClusterMap,
    forecast: Option<DiskForecast>,
}

impl ClusterPage {
    /// Returns nodes grouped by region. If `is_folded` is true, returns the healthy edge nodes, which the page
    /// collapses. Otherwise returns all other nodes.
    fn regions(&self, is_folded: bool) -> Vec<Vec<&MappedNode>> {
        let is_in_order = |node: &MappedNode| node.blobs == "cache" && condition(node).0 == "good";
        let nodes = self.map.nodes.iter();
        let nodes = Vec::from_iter(nodes.filter(|node| is_in_order(node) == is_folded));
        let regions = nodes.chunk_by(|a, b| a.region == b.region);
        regions.map(<[_]>::to_vec).collect()
    }

    fn shown(&self) -> Vec<Vec<&MappedNode>> {
        self.regions(false)
    }

    fn folded(&self) -> Vec<Vec<&MappedNode>> {
        self.regions(true)
    }

    fn unreachable(&self) -> u64 {
        self.map
            .nodes
            .iter()
            .filter(|node| node.report.is_none() && node.blobs != "cache")
            .count() as u64
    }

    /// Splits the background jobs into those with errors or a backlog (currently failing jobs first) and the rest.
    fn jobs(&self) -> (Vec<&JobStatus>, Vec<&JobStatus>) {
        let mut all = Vec::from_iter(&self.map.health.jobs);
        all.sort_by_key(|job| !job.is_failing);
        all.into_iter()
            .partition(|job| job.is_failing || job.failures > 0 || !job.backlogs.is_empty())
    }

    fn repairs(&self) -> u64 {
        self.map
            .nodes
            .iter()
            .flat_map(|node| &node.report)
            .map(|report| report.repairs_running)
            .sum()
    }
}

/// Returns the CSS class and the label of a node's status badge.
fn condition(node: &MappedNode) -> (&'static str, &'static str) {
    match (&node.report, node.state.as_str()) {
        (None, "down") => ("bad", "Down"),
        (None, _) => ("bad", "Unreachable"),
        (Some(_), "draining") => ("warn", "Draining"),
        (Some(report), _) if !report.is_ready => ("warn", "Not ready"),
        (Some(_), _) => ("good", "Ready"),
    }
}

async fn cluster(call: Extension<Call>) -> Result<Response> {
    page(
        "Cluster",
        "cluster",
        &ClusterPage {
            map: call.services.cluster.map(&call.who).await?,
            forecast: call.services.catalog.forecast(&call.who)?,
        },
    )
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct GcFields {
    dry_run: bool,
    after: Option<String>,
    digest: String,
}

#[derive(Template)]
#[template(path = "gc.html")]
struct GcPage<'a> {
    status: GcStatusReply,
    plan: Option<DryRun>,
    digest: &'a str,
    explanation: Vec<String>,
}

async fn gc(call: Extension<Call>, Query(fields): Query<GcFields>) -> Result<Response> {
    let (gc, who) = (&call.services.gc, &call.who);
    let mut content = GcPage {
        status: gc.status(who).await?,
        plan: None,
        digest: &fields.digest,
        explanation: Vec::new(),
    };
    if fields.dry_run {
        content.plan = Some(gc.dry_run(who, fields.after.as_deref()).await?);
    }
    if !fields.digest.is_empty() {
        match gc
            .explain(who, &fields.digest)
            .await
            .map(|explanation| explanation.lines)
        {
            Ok(lines) => content.explanation = lines,
            Err(error) => return redirect(&call, "/ui/gc", Err(error)),
        }
    }
    page("Garbage collection", "gc", &content)
}

async fn run_gc(call: Extension<Call>) -> Result<Response> {
    call.review.proceed_without_plan()?;
    let notice = call.services.gc.run(&call.who).await.map(|round| {
        let why = if round.copy_bytes == 0 {
            " A round skips data that can still be restored or is in its grace period. \
             `clusterctl gc run --now` also frees that data."
        } else {
            ""
        };
        format!(
            "Finished a round: purged {}, removed {} between repositories and blobs, marked {} \
             for deletion and deleted {}. This frees {}.{why}",
            round.purged_manifests.counted("manifest"),
            round.removed_links.counted("link"),
            round.condemned_blobs.counted("blob"),
            round.deleted_blobs.counted("blob"),
            round.copy_bytes.size()
        )
    });
    redirect(&call, "/ui/gc", notice)
}

async fn pause_gc(call: Extension<Call>) -> Result<Response> {
    call.review.proceed_without_plan()?;
    let paused = call
        .services
        .gc
        .pause(&call.who, &format!("paused by {}", call.who.name()))
        .await;
    redirect(
        &call,
        "/ui/gc",
        paused.map(|()| "Paused garbage collection.".to_owned()),
    )
}

async fn resume_gc(call: Extension<Call>) -> Result<Response> {
    call.review.proceed_without_plan()?;
    redirect(
        &call,
        "/ui/gc",
        call.services
            .gc
            .resume(&call.who)
            .await
            .map(|()| "Resumed garbage collection.".to_owned()),
    )
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct WebhookFields {
    name: String,
    url: String,
    format: String,
    repositories: String,
}

#[derive(Template)]
#[template(path = "webhooks.html")]
struct WebhooksPage {
    items: Vec<WebhookStatus>,
    draft: Draft,
    is_admin: bool,
    example: String,
    /// The hosts to which team owners may send webhooks.
    hosts: Vec<String>,
}

async fn webhooks(call: Extension<Call>) -> Result<Response> {
    let hosts = call
        .services
        .governance
        .get(&call.who, &["allowed-host".to_owned()])
        .await?;
    page(
        "Webhooks",
        "webhooks",
        &WebhooksPage {
            items: call.services.admin.webhooks(&call.who).await?,
            draft: call.draft.clone(),
            is_admin: call.who.authorize().is_ok(),
            example: example_pattern(&call),
            hosts: hosts.into_iter().map(|one| one.name).collect(),
        },
    )
}

async fn add_webhook(call: Extension<Call>, Form(fields): Form<WebhookFields>) -> Result<Response> {
    let request = AddWebhookRequest {
        name: fields.name.trim().to_owned(),
        url: fields.url,
        format: fields.format,
        repositories: items(&fields.repositories),
        ..AddWebhookRequest::default()
    };
    match call.services.admin.add_webhook(&call.who, &request).await {
        Ok(secret) => {
            let (title, usage) = (
                "Signing secret",
                "The receiver can use this secret to verify each request, with any Standard \
                 Webhooks library.",
            );
            page(
                title,
                "webhooks",
                &SecretPage {
                    title,
                    secret: &secret.unwrap_or_default(),
                    usage,
                    command: "",
                    back: "/ui/webhooks",
                },
            )
        }
        Err(error) => redirect(&call, "/ui/webhooks", Err(error)),
    }
}

async fn test_webhook(
    call: Extension<Call>,
    Form(fields): Form<WebhookFields>,
) -> Result<Response> {
    call.review.proceed_without_plan()?;
    let sent = call
        .services
        .admin
        .test_webhook(&call.who, &fields.name)
        .await;
    let notice =
        sent.map(|()| format!("The endpoint of {} accepted the test message.", fields.name));
    redirect(&call, "/ui/webhooks", notice)
}

async fn remove_webhook(
    call: Extension<Call>,
    Form(fields): Form<WebhookFields>,
) -> Result<Response> {
    let removed = call
        .services
        .admin
        .remove_webhook(&call.who, &fields.name)
        .await;
    redirect(
        &call,
        "/ui/webhooks",
        described(removed, format!("Removed the webhook {}.", fields.name)),
    )
}

#[derive(Template)]
#[template(path = "snapshots.html")]
struct SnapshotsPage {
    /// The newest exported and the newest imported snapshots, each list with its heading.
    lists: [(&'static str, Vec<SnapshotRecord>); 2],
    keys: Vec<Stored<TrustedKey>>,
}

async fn snapshots(call: Extension<Call>) -> Result<Response> {
    let (exported, imported) = call.services.snapshots.list(&call.who).await?;
    let newest =
        |records: Vec<SnapshotRecord>| records.into_iter().rev().take(SNAPSHOTS_SHOWN).collect();
    let keys = call
        .services
        .admin
        .list::<TrustedKeys>(&call.who, None)
        .await?;
    page(
        "Snapshots",
        "snapshots",
        &SnapshotsPage {
            lists: [
                ("Exported", newest(exported)),
                ("Imported", newest(imported)),
            ],
            keys,
        },
    )
}
