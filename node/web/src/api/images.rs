//! REST handlers for READMEs, daily figures and comparisons of images.

use axum::extract::{Path, Query};
use axum::{Extension, Json};
use proto::admin::{AccessChange, Activity, CompareImagesRequest, ImageComparison, ReadmeReply};
use serde::Deserialize;
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::accounts::changed;
use crate::call::Call;
use crate::error::Result;

pub(super) fn routes() -> OpenApiRouter {
    OpenApiRouter::new()
        .routes(routes!(get_readme, set_readme))
        .routes(routes!(get_image_readme))
        .routes(routes!(get_activity))
        .routes(routes!(compare_images))
}

#[derive(Deserialize, ToSchema)]
struct NewReadme {
    /// Markdown of at most 64 KiB. An empty string removes the README.
    readme: String,
}

#[derive(Deserialize, IntoParams)]
struct Days {
    /// The number of days to return, ending today: 30 by default, at most 400.
    days: Option<u32>,
}

#[derive(Deserialize, IntoParams)]
struct Compared {
    /// The first image, as `REPOSITORY:TAG` or `REPOSITORY@DIGEST`.
    from: String,
    /// The second image. A bare tag is looked up in the repository of the first.
    to: String,
    /// The platform to compare if an image is an index. The default is linux/amd64, or else the first that both have.
    platform: Option<String>,
}

/// Get the README of a repository.
#[utoipa::path(get, path = "/repositories/{name}/-/readme", tag = "content", responses((status = OK, body = ReadmeReply)))]
async fn get_readme(call: Extension<Call>, Path(name): Path<String>) -> Result<Json<ReadmeReply>> {
    Ok(Json(
        call.services.catalog.readme(&call.who, &name, "").await?,
    ))
}

/// Set the README of a repository.
#[utoipa::path(put, path = "/repositories/{name}/-/readme", tag = "content", responses((status = OK, body = AccessChange)))]
async fn set_readme(
    call: Extension<Call>,
    Path(name): Path<String>,
    Json(new): Json<NewReadme>,
) -> Result<Json<AccessChange>> {
    changed(
        call.services
            .catalog
            .set_readme(&call.who, &name, &new.readme)
            .await,
    )
}

/// Get the README and the values of a Helm chart, or the card of a model.
#[utoipa::path(get, path = "/repositories/{name}/-/images/{reference}/readme", tag = "content", responses((status = OK, body = ReadmeReply)))]
async fn get_image_readme(
    call: Extension<Call>,
    Path((name, reference)): Path<(String, String)>,
) -> Result<Json<ReadmeReply>> {
    Ok(Json(
        call.services
            .catalog
            .readme(&call.who, &name, &reference)
            .await?,
    ))
}

/// Get a repository's pulls and pushes on each day.
#[utoipa::path(get, path = "/repositories/{name}/-/activity", tag = "content", params(Days), responses((status = OK, body = Activity)))]
async fn get_activity(
    call: Extension<Call>,
    Path(name): Path<String>,
    Query(wanted): Query<Days>,
) -> Result<Json<Activity>> {
    Ok(Json(
        call.services
            .catalog
            .activity(&call.who, &name, wanted.days.unwrap_or(0))
            .await?,
    ))
}

/// Compare the layers, labels and findings of two images.
#[utoipa::path(get, path = "/diff", tag = "content", params(Compared), responses((status = OK, body = ImageComparison)))]
async fn compare_images(
    call: Extension<Call>,
    Query(wanted): Query<Compared>,
) -> Result<Json<ImageComparison>> {
    let request = CompareImagesRequest {
        from: wanted.from,
        to: wanted.to,
        platform: wanted.platform.unwrap_or_default(),
        host: call.host().to_owned(),
    };
    Ok(Json(
        call.services.catalog.compare(&call.who, request).await?,
    ))
}
