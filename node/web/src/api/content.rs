//! REST handlers for repositories, tags and images.

use admin::AdminError;
use admin::catalog::{self, DeletedPage, History, Image, TagOrder};
use axum::extract::{Path, Query};
use axum::{Extension, Json};
use http::StatusCode;
use proto::admin::{
    AccessChange, DeleteRepositoryReply, DeleteUntaggedReply, FindImagesRequest, FoundImages,
    ManifestPage, Repository, RepositoryPage, RestoreTagReply, TagPage,
};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::call::Call;
use crate::error::Result;

pub(super) const PAGE: usize = 100;

pub(super) fn routes() -> OpenApiRouter {
    OpenApiRouter::new()
        .routes(routes!(find_images))
        .routes(routes!(list_repositories))
        .routes(routes!(get_repository, delete_repository))
        .routes(routes!(set_description))
        .routes(routes!(list_tags))
        .routes(routes!(delete_tag))
        .routes(routes!(list_images))
        .routes(routes!(get_tag_history))
        .routes(routes!(roll_back_tag))
        .routes(routes!(get_image, delete_image))
        .routes(routes!(delete_untagged_images))
        .routes(routes!(list_deleted_images))
        .routes(routes!(restore_image))
}

#[derive(Deserialize, IntoParams)]
struct Search {
    /// Return only the names that contain this text. If the text has a `*`, it is matched as a pattern instead.
    q: Option<String>,
    /// The pagination cursor: the `next` value of the previous page.
    after: Option<String>,
    /// The maximum number of items to return: 100 by default, at most 1000.
    limit: Option<usize>,
}

impl From<Search> for catalog::Query {
    fn from(search: Search) -> catalog::Query {
        catalog::Query {
            search: search.q.unwrap_or_default(),
            after: search.after,
            limit: search.limit.unwrap_or(PAGE),
        }
    }
}

#[derive(Deserialize, IntoParams)]
struct All {
    /// If true, also list repositories that have no manifests.
    all: Option<bool>,
}

#[derive(Deserialize, IntoParams)]
struct Sort {
    /// The sort order. `pushed` lists the newest tags first, and works only if at most 5000 tags match. `version`
    /// lists the highest version first.
    #[param(inline)]
    sort: Option<TagOrder>,
    /// Set to `false` to omit each tag's policy state, such as its scan findings, signature and immutability.
    state: Option<bool>,
}

#[derive(Deserialize, IntoParams)]
pub(super) struct After {
    /// The pagination cursor: the `next` value of the previous page.
    pub(super) after: Option<String>,
}

#[derive(Deserialize, IntoParams)]
struct Before {
    /// The pagination cursor: the `next` value of the previous page.
    before: Option<u64>,
}

#[derive(Deserialize, ToSchema)]
struct Rollback {
    /// The revision to roll back to, as listed in the tag's history.
    revision: u64,
}

#[derive(Serialize, ToSchema)]
struct Restored {
    /// The tags that were restored together with the image.
    tags: Vec<String>,
}

#[derive(Deserialize, IntoParams)]
struct Find {
    /// The text to search for: part of a repository name or tag, `REPOSITORY:TAG`, at least 12 digits of a digest, or
    /// at least 7 digits of a source commit. The digest of a platform manifest or a layer finds the images that use it.
    q: String,
    /// The pagination cursor: the `next` value of the previous page.
    after: Option<String>,
    /// The maximum number of images to return: 100 by default, at most 1000.
    limit: Option<u32>,
    /// If true, the tags of each repository are sorted as versions, highest first.
    by_version: Option<bool>,
}

/// Search the repositories that the caller may pull, by name, tag, digest or source commit.
#[utoipa::path(get, path = "/images", tag = "content", params(Find), responses((status = OK, body = FoundImages)))]
async fn find_images(call: Extension<Call>, Query(find): Query<Find>) -> Result<Json<FoundImages>> {
    let request = FindImagesRequest {
        text: find.q,
        after: find.after,
        limit: find.limit.unwrap_or(100),
        by_version: find.by_version.unwrap_or(false),
        host: call.host().to_owned(),
        omits_names: false,
    };
    Ok(Json(call.services.catalog.find(&call.who, request).await?))
}

/// List the repositories that the caller may pull.
#[utoipa::path(get, path = "/repositories", tag = "content", params(Search, All), responses((status = OK, body = RepositoryPage)))]
async fn list_repositories(
    call: Extension<Call>,
    Query(search): Query<Search>,
    Query(all): Query<All>,
) -> Result<Json<RepositoryPage>> {
    let all = all.all.unwrap_or(false);
    Ok(Json(
        call.services
            .catalog
            .repositories(&call.who, search.into(), all)
            .await?,
    ))
}

/// Get the contents and size of a repository.
#[utoipa::path(get, path = "/repositories/{name}", tag = "content", responses((status = OK, body = Repository)))]
async fn get_repository(
    call: Extension<Call>,
    Path(name): Path<String>,
) -> Result<Json<Repository>> {
    let repository = call.services.catalog.repository(&call.who, &name).await;
    // Users of other registries tend to omit the `/-/` after the repository's name, so suggest the correct path.
    let guessed = ["/tags", "/images", "/manifests"]
        .iter()
        .find_map(|part| name.rfind(part));
    Ok(Json(repository.map_err(|error| {
        match (error, guessed) {
            (AdminError::NotFound(_), Some(end)) => {
                let (start, rest) = name.split_at(end);
                AdminError::NotFound(format!(
                    "the repository {name} (you may mean the path {start}/-{rest})"
                ))
            }
            (error, _) => error,
        }
    })?))
}

/// Delete the images that no tag, index or image set needs. Safe to retry.
#[utoipa::path(delete, path = "/repositories/{name}/-/untagged", tag = "content", responses((status = OK, body = DeleteUntaggedReply)))]
async fn delete_untagged_images(
    call: Extension<Call>,
    Path(name): Path<String>,
) -> Result<Json<DeleteUntaggedReply>> {
    Ok(Json(
        call.services
            .catalog
            .delete_untagged(&call.who, &name)
            .await?,
    ))
}

/// Delete every manifest of a repository. Safe to retry.
#[utoipa::path(delete, path = "/repositories/{name}", tag = "content", responses((status = OK, body = DeleteRepositoryReply)))]
async fn delete_repository(
    call: Extension<Call>,
    Path(name): Path<String>,
) -> Result<Json<DeleteRepositoryReply>> {
    let deleted_manifests = call
        .services
        .catalog
        .delete_repository(&call.who, &name)
        .await?;
    Ok(Json(DeleteRepositoryReply { deleted_manifests }))
}

#[derive(Deserialize, ToSchema)]
struct NewDescription {
    /// One line of text. An empty string removes the description.
    description: String,
}

/// Set the description of a repository.
#[utoipa::path(put, path = "/repositories/{name}/-/description", tag = "content", responses((status = OK, body = AccessChange)))]
async fn set_description(
    call: Extension<Call>,
    Path(name): Path<String>,
    Json(new): Json<NewDescription>,
) -> Result<Json<AccessChange>> {
    let change = call
        .services
        .catalog
        .set_description(&call.who, &name, &new.description);
    Ok(Json(change.await?.into()))
}

/// List tags.
#[utoipa::path(get, path = "/repositories/{name}/-/tags", tag = "content", params(Search, Sort), responses((status = OK, body = TagPage)))]
async fn list_tags(
    call: Extension<Call>,
    Path(name): Path<String>,
    Query(search): Query<Search>,
    Query(sort): Query<Sort>,
) -> Result<Json<TagPage>> {
    let how = catalog::TagView {
        order: sort.sort.unwrap_or_default(),
        is_folded: false,
        is_plain: sort.state == Some(false),
    };
    Ok(Json(
        call.services
            .catalog
            .tags_as(&call.who, &name, search.into(), how)
            .await?,
    ))
}

/// Delete a tag. If the tag contains `*`, delete all matching tags in one step. The images are not deleted.
#[utoipa::path(delete, path = "/repositories/{name}/-/tags/{tag}", tag = "content", responses((status = NO_CONTENT)))]
async fn delete_tag(
    call: Extension<Call>,
    Path((name, tag)): Path<(String, String)>,
) -> Result<StatusCode> {
    call.services
        .catalog
        .delete_tag(&call.who, &name, &tag)
        .await?;
    Ok(StatusCode::NO_CONTENT)
}

/// List the changes of a tag.
#[utoipa::path(get, path = "/repositories/{name}/-/tags/{tag}/history", tag = "content", params(Before), responses((status = OK, body = History)))]
async fn get_tag_history(
    call: Extension<Call>,
    Path((name, tag)): Path<(String, String)>,
    Query(page): Query<Before>,
) -> Result<Json<History>> {
    Ok(Json(
        call.services
            .catalog
            .history(&call.who, &name, &tag, page.before)
            .await?,
    ))
}

/// Move a tag back to the image that it pointed to at an earlier revision.
#[utoipa::path(post, path = "/repositories/{name}/-/tags/{tag}/rollback", tag = "content", responses((status = OK, body = RestoreTagReply)))]
async fn roll_back_tag(
    call: Extension<Call>,
    Path((name, tag)): Path<(String, String)>,
    Json(to): Json<Rollback>,
) -> Result<Json<RestoreTagReply>> {
    Ok(Json(
        call.services
            .catalog
            .roll_back(&call.who, &name, &tag, to.revision)
            .await?,
    ))
}

#[derive(Deserialize, IntoParams)]
struct Untagged {
    /// If true, list only manifests that have no tag, are not part of an index, and are not kept as a referrer of
    /// another manifest.
    untagged: Option<bool>,
}

/// List manifests with their sizes, newest first.
#[utoipa::path(get, path = "/repositories/{name}/-/images", tag = "content", params(Search, Untagged), responses((status = OK, body = ManifestPage)))]
async fn list_images(
    call: Extension<Call>,
    Path(name): Path<String>,
    Query(search): Query<Search>,
    Query(only): Query<Untagged>,
) -> Result<Json<ManifestPage>> {
    let (catalog, untagged) = (&call.services.catalog, only.untagged.unwrap_or(false));
    Ok(Json(
        catalog
            .manifests(&call.who, &name, search.into(), untagged)
            .await?,
    ))
}

/// Describe an image, index, chart or artifact, by tag or digest.
#[utoipa::path(get, path = "/repositories/{name}/-/images/{reference}", tag = "content", responses((status = OK, body = Image)))]
async fn get_image(
    call: Extension<Call>,
    Path((name, reference)): Path<(String, String)>,
) -> Result<Json<Image>> {
    Ok(Json(
        call.services
            .catalog
            .image(&call.who, &name, &reference)
            .await?,
    ))
}

/// Delete an image by digest, together with its tags and any of its platform images that nothing else uses. Fails if an
/// index references the image.
#[utoipa::path(delete, path = "/repositories/{name}/-/images/{reference}", tag = "content", responses((status = NO_CONTENT)))]
async fn delete_image(
    call: Extension<Call>,
    Path((name, reference)): Path<(String, String)>,
) -> Result<StatusCode> {
    call.services
        .catalog
        .delete_image(&call.who, &name, &reference)
        .await?;
    Ok(StatusCode::NO_CONTENT)
}

/// List the deleted images that can be restored.
#[utoipa::path(get, path = "/repositories/{name}/-/deleted", tag = "content", params(After), responses((status = OK, body = DeletedPage)))]
async fn list_deleted_images(
    call: Extension<Call>,
    Path(name): Path<String>,
    Query(page): Query<After>,
) -> Result<Json<DeletedPage>> {
    Ok(Json(
        call.services
            .catalog
            .deleted(&call.who, &name, page.after.as_deref())
            .await?,
    ))
}

/// Restore a deleted image with its platforms and tags.
#[utoipa::path(post, path = "/repositories/{name}/-/deleted/{digest}/restore", tag = "content", responses((status = OK, body = Restored)))]
async fn restore_image(
    call: Extension<Call>,
    Path((name, digest)): Path<(String, String)>,
) -> Result<Json<Restored>> {
    Ok(Json(Restored {
        tags: call
            .services
            .catalog
            .restore(&call.who, &name, &digest)
            .await?,
    }))
}
