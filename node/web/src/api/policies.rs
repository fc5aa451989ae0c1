//! Resources as documents, retention, scans, signatures and releases.

use axum::extract::{Path, Query};
use axum::{Extension, Json};
use proto::admin::{
    AccessChange, AffectedImages, ApplyReply, ApplyRequest, ExplainImageRequest, ImageExplanation,
    ImageVerdict, NamedRelease, Releases, RetainReply, RewindReply, RewindRequest, ScanOverview,
};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::accounts::changed;
use crate::call::Call;
use crate::error::Result;

pub(super) fn routes() -> OpenApiRouter {
    OpenApiRouter::new()
        .routes(routes!(apply_resources))
        .routes(routes!(list_resources, remove_resource))
        .routes(routes!(run_retention))
        .routes(routes!(get_verdict))
        .routes(routes!(explain_image))
        .routes(routes!(request_scan))
        .routes(routes!(list_vulnerable_images))
        .routes(routes!(find_vulnerability))
        .routes(routes!(list_releases, apply_release))
        .routes(routes!(roll_back_release))
        .routes(routes!(rewind))
}

#[derive(Deserialize, IntoParams)]
struct Applying {
    /// Resources only: also delete those that the document leaves out, of the kinds that it names.
    prune: Option<bool>,
}

impl Applying {
    fn request(&self, call: &Call, document: String) -> ApplyRequest {
        ApplyRequest {
            document,
            dry_run: call.review.options().dry_run,
            prune: self.prune.unwrap_or(false),
            files: Vec::new(),
        }
    }
}

#[derive(Deserialize, IntoParams)]
struct Named {
    /// As it is listed.
    name: String,
}

#[derive(Deserialize, IntoParams)]
struct Retaining {
    /// A pattern; all by default.
    repositories: Option<String>,
}

#[derive(Deserialize, IntoParams)]
struct Paged {
    /// `next` of the previous page.
    after: Option<String>,
}

#[derive(Deserialize, IntoParams)]
struct OfTeam {
    /// Its pattern, if several teams have the name; `*` for the release of no team.
    team: Option<String>,
}

#[derive(Serialize, ToSchema)]
struct Resources {
    resources: Vec<Resource>,
}

#[derive(Serialize, ToSchema)]
struct Resource {
    name: String,
    /// Its entry in a document.
    #[schema(value_type = Object)]
    entry: Value,
    /// For people, such as how much of a quota is used.
    status: String,
    /// The caller may not change it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    is_read_only: bool,
}

/// Apply a document of resources, in TOML or JSON: all of it, or nothing.
#[utoipa::path(post, path = "/resources", tag = "policies", params(Applying), request_body = String, responses((status = OK, body = ApplyReply)))]
async fn apply_resources(
    call: Extension<Call>,
    Query(flags): Query<Applying>,
    document: String,
) -> Result<Json<ApplyReply>> {
    Ok(Json(
        call.services
            .governance
            .apply(&call.who, &flags.request(&call, document))
            .await?,
    ))
}

/// List the resources of a kind, such as immutable, quota, retention, scan or signature.
#[utoipa::path(get, path = "/resources/{kind}", tag = "policies", responses((status = OK, body = Resources)))]
async fn list_resources(
    call: Extension<Call>,
    Path(kind): Path<String>,
) -> Result<Json<Resources>> {
    let listed = call
        .services
        .governance
        .get(&call.who, &[kind])
        .await?
        .into_iter();
    let resources = listed.map(|one| Resource {
        entry: serde_json::from_str(&one.json).unwrap_or_default(),
        name: one.name,
        status: one.status,
        is_read_only: one.is_read_only,
    });
    Ok(Json(Resources {
        resources: resources.collect(),
    }))
}

/// Remove a rule.
#[utoipa::path(delete, path = "/resources/{kind}", tag = "policies", params(Named), responses((status = OK, body = AccessChange)))]
async fn remove_resource(
    call: Extension<Call>,
    Path(kind): Path<String>,
    Query(named): Query<Named>,
) -> Result<Json<AccessChange>> {
    changed(
        call.services
            .governance
            .remove(&call.who, &kind, &named.name)
            .await,
    )
}

/// Run the retention rules, with the reason for each tag.
#[utoipa::path(post, path = "/retention/run", tag = "policies", params(Retaining), responses((status = OK, body = RetainReply)))]
async fn run_retention(
    call: Extension<Call>,
    Query(flags): Query<Retaining>,
) -> Result<Json<RetainReply>> {
    let (pattern, dry_run) = (
        flags.repositories.unwrap_or_default(),
        call.review.options().dry_run,
    );
    Ok(Json(
        call.services
            .governance
            .retain(&call.who, &pattern, dry_run)
            .await?,
    ))
}

/// Show an image's findings and signatures, and whether it may be pulled.
#[utoipa::path(get, path = "/repositories/{name}/-/images/{reference}/verdict", tag = "policies", responses((status = OK, body = ImageVerdict)))]
async fn get_verdict(
    call: Extension<Call>,
    Path((name, reference)): Path<(String, String)>,
) -> Result<Json<ImageVerdict>> {
    Ok(Json(
        call.services
            .governance
            .inspect(&call.who, &name, &reference)
            .await?,
    ))
}

#[derive(Deserialize, IntoParams)]
struct AskedAs {
    /// Such as `robot:ci` or `anonymous`; the caller by default. Owners may name their robots.
    #[serde(rename = "as")]
    principal: Option<String>,
}

/// Show what keeps an image, where it is stored, and whether it can be pulled and pushed.
#[utoipa::path(get, path = "/repositories/{name}/-/images/{reference}/explanation", tag = "policies", params(AskedAs), responses((status = OK, body = ImageExplanation)))]
async fn explain_image(
    call: Extension<Call>,
    Path((repository, reference)): Path<(String, String)>,
    Query(asked): Query<AskedAs>,
) -> Result<Json<ImageExplanation>> {
    let request = ExplainImageRequest {
        repository,
        reference,
        principal: asked.principal.unwrap_or_default(),
    };
    Ok(Json(
        call.services
            .governance
            .explain(&call.who, &request)
            .await?,
    ))
}

/// Queue a scan of an image.
#[utoipa::path(post, path = "/repositories/{name}/-/images/{reference}/scan", tag = "policies", responses((status = OK, body = ImageVerdict)))]
async fn request_scan(
    call: Extension<Call>,
    Path((name, reference)): Path<(String, String)>,
) -> Result<Json<ImageVerdict>> {
    Ok(Json(
        call.services
            .governance
            .request_scan(&call.who, &name, &reference)
            .await?,
    ))
}

#[derive(Deserialize, IntoParams)]
struct Ranked {
    /// Only repositories whose name contains this text.
    q: Option<String>,
    /// `next` of the previous page.
    skip: Option<usize>,
}

/// List the images with findings, worst first.
#[utoipa::path(get, path = "/vulnerabilities", tag = "policies", params(Ranked), responses((status = OK, body = ScanOverview)))]
async fn list_vulnerable_images(
    call: Extension<Call>,
    Query(page): Query<Ranked>,
) -> Result<Json<ScanOverview>> {
    let (catalog, search) = (&call.services.catalog, page.q.unwrap_or_default());
    Ok(Json(
        catalog
            .vulnerabilities(&call.who, &search, page.skip.unwrap_or(0))
            .await?,
    ))
}

/// List the images that have a vulnerability, by its ID or its package.
#[utoipa::path(get, path = "/vulnerabilities/{id}", tag = "policies", params(Paged), responses((status = OK, body = AffectedImages)))]
async fn find_vulnerability(
    call: Extension<Call>,
    Path(id): Path<String>,
    Query(page): Query<Paged>,
) -> Result<Json<AffectedImages>> {
    Ok(Json(
        call.services
            .governance
            .find_vulnerability(&call.who, &id, &page.after.unwrap_or_default())
            .await?,
    ))
}

/// List the newest releases.
#[utoipa::path(get, path = "/releases", tag = "policies", responses((status = OK, body = Releases)))]
async fn list_releases(call: Extension<Call>) -> Result<Json<Releases>> {
    Ok(Json(Releases {
        releases: call.services.governance.releases(&call.who).await?,
    }))
}

/// Move the tags of a release file, in TOML or JSON, together.
#[utoipa::path(post, path = "/releases", tag = "policies", params(Applying), request_body = String, responses((status = OK, body = NamedRelease)))]
async fn apply_release(
    call: Extension<Call>,
    Query(flags): Query<Applying>,
    document: String,
) -> Result<Json<NamedRelease>> {
    Ok(Json(
        call.services
            .governance
            .apply_release(&call.who, &flags.request(&call, document))
            .await?,
    ))
}

/// Undo a release.
#[utoipa::path(post, path = "/releases/{name}/rollback", tag = "policies", params(OfTeam), responses((status = OK, body = NamedRelease)))]
async fn roll_back_release(
    call: Extension<Call>,
    Path(name): Path<String>,
    Query(of): Query<OfTeam>,
) -> Result<Json<NamedRelease>> {
    Ok(Json(
        call.services
            .governance
            .roll_back_team_release(&call.who, &name, &of.team.unwrap_or_default())
            .await?,
    ))
}

/// Point all tags under a pattern to where they were at a time. Those in `skipped` stay as they are.
#[utoipa::path(post, path = "/releases/rewind", tag = "policies", responses((status = OK, body = RewindReply)))]
async fn rewind(
    call: Extension<Call>,
    Json(mut request): Json<RewindRequest>,
) -> Result<Json<RewindReply>> {
    request.dry_run = call.review.options().dry_run;
    Ok(Json(
        call.services.governance.rewind(&call.who, &request).await?,
    ))
}
