//! REST handlers for resource documents, retention, scans, signatures and releases.

use admin::AdminError;
use axum::body::Bytes;
use axum::extract::{Path, Query};
use axum::{Extension, Json};
use metadata::resource::Invalid;
use proto::admin::{
    AccessChange, AffectedImages, ApplyReply, ApplyRequest, CopyTagRequest, ExplainImageRequest,
    ImageExplanation, ImageVerdict, NamedRelease, Releases, RetainReply, RewindReply,
    RewindRequest, ScanOverview,
};
use proto::resource::ReleasedTag;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::accounts::changed;
use crate::call::Call;
use crate::error::Result;
use crate::names;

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
        .routes(routes!(copy_tag))
        .routes(routes!(block_image, unblock_image))
        .routes(routes!(roll_back_release))
        .routes(routes!(rewind))
}

#[derive(Deserialize, IntoParams)]
struct Applying {
    /// If true, also delete resources that are not in the document. Only resource kinds that appear in the document are
    /// pruned. Does not apply to releases.
    prune: Option<bool>,
}

impl Applying {
    fn request(&self, call: &Call, document: &[u8]) -> Result<ApplyRequest> {
        let invalid = |error| AdminError::from(Invalid(format!("invalid document: {error}")));
        Ok(ApplyRequest {
            document: input::text(document).map_err(invalid)?,
            dry_run: call.review.options().dry_run,
            prune: self.prune.unwrap_or(false),
            files: Vec::new(),
        })
    }
}

#[derive(Deserialize, IntoParams)]
struct Named {
    /// The resource's name, exactly as the list call returns it.
    name: String,
}

#[derive(Deserialize, IntoParams)]
struct Retaining {
    /// The repositories to apply the rules to, as a pattern. Defaults to all repositories or, for a team owner, those
    /// of their teams.
    repositories: Option<String>,
}

#[derive(Deserialize, IntoParams)]
struct Paged {
    /// The pagination cursor: the `next` value of the previous page.
    after: Option<String>,
}

#[derive(Deserialize, IntoParams)]
struct OfTeam {
    /// The repository pattern of the release's team, if several teams have a release of this name. Use `*` for a
    /// release that belongs to no team.
    team: Option<String>,
}

#[derive(Serialize, ToSchema)]
struct Resources {
    resources: Vec<Resource>,
}

#[derive(Serialize, ToSchema)]
struct Resource {
    name: String,
    /// The resource's fields, as they are written in a resource document.
    #[schema(value_type = Object)]
    entry: Value,
    /// A human-readable status, such as how much of a quota is used.
    status: String,
    /// True if the caller may not change this resource.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    is_read_only: bool,
}

/// Apply a TOML or JSON document of resources atomically.
#[utoipa::path(post, path = "/resources", tag = "policies", params(Applying), request_body = String, responses((status = OK, body = ApplyReply)))]
async fn apply_resources(
    call: Extension<Call>,
    Query(flags): Query<Applying>,
    document: Bytes,
) -> Result<Json<ApplyReply>> {
    Ok(Json(
        call.services
            .governance
            .apply(&call.who, &flags.request(&call, &document)?)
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

/// Run the retention rules, and report why each tag is kept or deleted.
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
    /// The account whose access to check, such as `robot:ci` or `anonymous`. Defaults to the caller. Team owners may
    /// name their own robots.
    #[serde(rename = "as")]
    principal: Option<String>,
}

/// Show why an image is kept, where it is stored, and whether it can be pulled and pushed.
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
    /// Only repositories whose name contains this text, or matches a pattern such as `shop/*`.
    q: Option<String>,
    /// The pagination cursor: the `next` value of the previous page.
    skip: Option<usize>,
}

/// List the findings by image, by vulnerability and by team, worst first.
#[utoipa::path(get, path = "/vulnerabilities", tag = "policies", params(Ranked), responses((status = OK, body = ScanOverview)))]
async fn list_vulnerable_images(
    call: Extension<Call>,
    Query(page): Query<Ranked>,
) -> Result<Json<ScanOverview>> {
    let (catalog, search) = (&call.services.catalog, page.q.unwrap_or_default());
    let found = catalog.vulnerabilities(
        &call.who,
        &search,
        page.skip.unwrap_or(0),
        admin::catalog::Accuracy::Exact,
    );
    Ok(Json(found.await?.0))
}

/// List the images affected by a vulnerability, given a vulnerability ID or a package name.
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

/// Atomically move the tags listed in a TOML or JSON release file.
#[utoipa::path(post, path = "/releases", tag = "policies", params(Applying), request_body = String, responses((status = OK, body = NamedRelease)))]
async fn apply_release(
    call: Extension<Call>,
    Query(flags): Query<Applying>,
    document: Bytes,
) -> Result<Json<NamedRelease>> {
    Ok(Json(
        call.services
            .governance
            .apply_release(&call.who, &flags.request(&call, &document)?)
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

/// Move all tags of the matching repositories back to the images that they had at a given time. Tags that cannot be
/// moved are listed in `skipped`.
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

#[derive(Deserialize, ToSchema)]
struct CopyTarget {
    /// `REPOSITORY:TAG`. If the tag is omitted, the source's tag is used. If only a tag is given, the source's
    /// repository is used.
    target: String,
}

/// Promote an image by pointing a tag to it, in the same or another repository. The same checks apply as for a release.
#[utoipa::path(post, path = "/repositories/{name}/-/images/{reference}/copy", tag = "policies", responses((status = OK, body = ReleasedTag)))]
async fn copy_tag(
    call: Extension<Call>,
    Path((name, reference)): Path<(String, String)>,
    Json(CopyTarget { target }): Json<CopyTarget>,
) -> Result<Json<ReleasedTag>> {
    let request = CopyTagRequest {
        source: names::image(&name, &reference)?,
        target,
        host: call.host().to_owned(),
    };
    Ok(Json(
        call.services
            .governance
            .copy_tag(&call.who, &request)
            .await?,
    ))
}

#[derive(Deserialize, ToSchema)]
struct BlockReason {
    /// One line of text, which clients see when their pull is refused.
    reason: String,
}

/// Refuse all pulls of an image's digest and of its platforms. An administrator's block covers every repository, and an
/// owner's block covers the owner's repositories.
#[utoipa::path(post, path = "/repositories/{name}/-/images/{reference}/block", tag = "policies", responses((status = OK, body = AccessChange)))]
async fn block_image(
    call: Extension<Call>,
    Path((name, reference)): Path<(String, String)>,
    Json(BlockReason { reason }): Json<BlockReason>,
) -> Result<Json<AccessChange>> {
    let image = names::image(&name, &reference)?;
    changed(
        call.services
            .governance
            .block(&call.who, &image, &reason)
            .await,
    )
}

/// Unblock an image's digest. Only the blocks that the caller has permission to manage are removed.
#[utoipa::path(delete, path = "/repositories/{name}/-/images/{reference}/block", tag = "policies", responses((status = OK, body = AccessChange)))]
async fn unblock_image(
    call: Extension<Call>,
    Path((name, reference)): Path<(String, String)>,
) -> Result<Json<AccessChange>> {
    let image = names::image(&name, &reference)?;
    changed(call.services.governance.unblock(&call.who, &image).await)
}
