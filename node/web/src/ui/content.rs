//! UI pages for the history of tags and for untagged and deleted images, and the forms that delete and restore them.

use admin::AdminError;
use admin::catalog::{self, DeletedPage, History};
use askama::Template;
use axum::extract::{Path, Query};
use axum::response::Response;
use axum::routing::{get, post};
use axum::{Extension, Form, Router};
use oci::RepositoryName;
use proto::admin::ManifestPage;
use serde::Deserialize;

use super::page::{page, redirect};
use super::show::{ShowNumber as _, ShowText as _};
use crate::call::Call;
use crate::error::Result;

pub(super) const PAGE: usize = 50;
pub(super) const SECTION: &str = "repositories";

pub(super) fn routes() -> Router {
    let repository = Router::new()
        .route("/-/delete", post(delete_repository))
        .route("/-/tags", post(delete_tags))
        .route("/-/tags/{tag}", get(history))
        .route("/-/tags/{tag}/delete", post(delete_tag))
        .route("/-/tags/{tag}/rollback", post(roll_back))
        .route("/-/untagged", get(untagged))
        .route("/-/untagged/delete", post(delete_untagged))
        .route("/-/images/{reference}/delete", post(delete_image))
        .route("/-/deleted", get(deleted))
        .route("/-/deleted/{digest}/restore", post(restore));
    Router::new().nest("/ui/repositories/{name}", repository)
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Wanted {
    q: String,
    after: Option<String>,
    before: Option<u64>,
}

impl Wanted {
    fn query(&self) -> catalog::Query {
        catalog::Query {
            search: self.q.clone(),
            after: self.after.clone(),
            limit: PAGE,
        }
    }
}

#[derive(Deserialize)]
struct Rollback {
    revision: u64,
}

/// A repository and the user's permissions on it, which determine the buttons that its pages show.
pub(super) struct Scope {
    pub(super) name: String,
    pub(super) url: String,
    pub(super) may_delete: bool,
    /// The pattern of the repository's namespace, used to link to the namespace page. `None` if the user may not open
    /// that page.
    pub(super) namespace: Option<String>,
    may_move: bool,
    pub(super) may_restore: bool,
}

impl Scope {
    pub(super) fn of(call: &Call, name: &str) -> Result<Scope> {
        let (parsed, catalog) = (
            RepositoryName::parse(name).map_err(AdminError::from)?,
            &call.services.catalog,
        );
        Ok(Scope {
            name: name.to_owned(),
            namespace: if call.who.authorize().is_ok() {
                Some(
                    name.split_once('/')
                        .map_or(name.to_owned(), |(top, _)| format!("{top}/*")),
                )
            } else {
                call.who
                    .teams()
                    .into_iter()
                    .find(|team| oci::glob_matches(team, name))
            },
            url: format!("/ui/repositories/{name}"),
            may_delete: catalog.may_delete(&call.who, &parsed).is_ok(),
            may_move: catalog.may_move_tags(&call.who, &parsed).is_ok(),
            may_restore: call.who.require_restore(&parsed).is_ok(),
        })
    }
}

/// Returns the shell command that pulls an artifact of this kind. `reference` must be a valid tag or digest, because it
/// is not quoted.
pub(super) fn pull_command(host: &str, name: &str, reference: &str, kind: &str) -> String {
    let separator = if reference.contains(':') { '@' } else { ':' };
    match kind {
        // Helm replaces `+` with `_` when it turns a chart's version into a tag, so reverse that replacement.
        "chart" if separator == ':' => format!(
            "helm pull oci://{host}/{name} --version {}",
            reference.replace('_', "+")
        ),
        "chart" => format!("helm pull oci://{host}/{name}@{reference}"),
        "image" | "index" | "" => format!("docker pull {host}/{name}{separator}{reference}"),
        _ => format!("oras pull {host}/{name}{separator}{reference}"),
    }
}

pub(super) fn kind_of(summary: &Option<proto::admin::ImageSummary>) -> &str {
    summary.as_ref().map_or("", |summary| &summary.kind)
}

#[derive(Template)]
#[template(path = "untagged.html")]
struct UntaggedPage {
    scope: Scope,
    list: ManifestPage,
}

async fn untagged(
    call: Extension<Call>,
    Path(name): Path<String>,
    Query(wanted): Query<Wanted>,
) -> Result<Response> {
    let list = call
        .services
        .catalog
        .manifests(&call.who, &name, wanted.query(), true)
        .await?;
    page(
        format!("Untagged images of {name}"),
        SECTION,
        &UntaggedPage {
            scope: Scope::of(&call, &name)?,
            list,
        },
    )
}

#[derive(Template)]
#[template(path = "history.html")]
struct HistoryPage<'a> {
    scope: Scope,
    tag: &'a str,
    history: History,
}

async fn history(
    call: Extension<Call>,
    Path((name, tag)): Path<(String, String)>,
    Query(wanted): Query<Wanted>,
) -> Result<Response> {
    let history = call
        .services
        .catalog
        .history(&call.who, &name, &tag, wanted.before)
        .await?;
    page(
        format!("History of {name}:{tag}"),
        SECTION,
        &HistoryPage {
            scope: Scope::of(&call, &name)?,
            tag: &tag,
            history,
        },
    )
}

#[derive(Template)]
#[template(path = "deleted.html")]
struct DeletedImagesPage {
    scope: Scope,
    /// The deleted images, or `None` if authentication is off, in which case they cannot be listed.
    list: Option<DeletedPage>,
}

async fn deleted(
    call: Extension<Call>,
    Path(name): Path<String>,
    Query(wanted): Query<Wanted>,
) -> Result<Response> {
    let list = match call
        .services
        .catalog
        .deleted(&call.who, &name, wanted.after.as_deref())
        .await
    {
        Err(AdminError::AuthOff) => None,
        list => Some(list?),
    };
    page(
        format!("Deleted images of {name}"),
        SECTION,
        &DeletedImagesPage {
            scope: Scope::of(&call, &name)?,
            list,
        },
    )
}

async fn delete_repository(call: Extension<Call>, Path(name): Path<String>) -> Result<Response> {
    let deleted = call
        .services
        .catalog
        .delete_repository(&call.who, &name)
        .await;
    redirect(
        &call,
        "/ui/",
        deleted.map(|count| format!("Deleted {} of {name}.", count.counted("manifest"))),
    )
}

async fn delete_untagged(call: Extension<Call>, Path(name): Path<String>) -> Result<Response> {
    let url = Scope::of(&call, &name)?.url;
    let done = call
        .services
        .catalog
        .delete_untagged(&call.who, &name)
        .await;
    let notice = done.map(|done| {
        format!(
            "Deleted {}.",
            done.deleted_manifests.counted("untagged manifest")
        )
    });
    redirect(&call, &url, notice)
}

async fn delete_tag(
    call: Extension<Call>,
    Path((name, tag)): Path<(String, String)>,
) -> Result<Response> {
    let url = Scope::of(&call, &name)?.url;
    call.services
        .catalog
        .delete_tag(&call.who, &name, &tag)
        .await?;
    redirect::<AdminError>(
        &call,
        &format!("{url}/-/tags/{tag}"),
        Ok(format!(
            "Deleted the tag {tag}. To restore it, roll back to an earlier revision below."
        )),
    )
}

async fn delete_tags(
    call: Extension<Call>,
    Path(name): Path<String>,
    Form(fields): Form<Vec<(String, String)>>,
) -> Result<Response> {
    let tags = Vec::from_iter(
        fields
            .iter()
            .filter(|(key, _)| key == "tag")
            .map(|(_, tag)| tag.as_str()),
    );
    let catalog = &call.services.catalog;
    let deleted = if let Some((_, pattern)) = fields.iter().find(|(key, _)| key == "pattern") {
        let deleted = catalog
            .delete_matching_tags(&call.who, &name, pattern.trim())
            .await;
        deleted.map(|tags| tags.len())
    } else {
        catalog
            .delete_tags(&call.who, &name, &tags)
            .await
            .map(|()| tags.len())
    };
    let notice = deleted.map(|count| format!("Deleted {}.", input::counted(count, "tag")));
    redirect(&call, &Scope::of(&call, &name)?.url, notice)
}

async fn delete_image(
    call: Extension<Call>,
    uri: http::Uri,
    Path((name, digest)): Path<(String, String)>,
) -> Result<Response> {
    let deleted = call
        .services
        .catalog
        .delete_image(&call.who, &name, &digest)
        .await;
    redirect(
        &call,
        &format!(
            "{}{}",
            Scope::of(&call, &name)?.url,
            if uri.query() == Some("untagged") {
                "/-/untagged"
            } else {
                ""
            }
        ),
        deleted.map(|()| format!("Deleted the image {}.", digest.short())),
    )
}

async fn roll_back(
    call: Extension<Call>,
    Path((name, tag)): Path<(String, String)>,
    Form(to): Form<Rollback>,
) -> Result<Response> {
    let moved = call
        .services
        .catalog
        .roll_back(&call.who, &name, &tag, to.revision)
        .await;
    let notice = moved.map(|moved| format!("{name}:{tag} now points to {}.", moved.digest.short()));
    redirect(
        &call,
        &format!("{}/-/tags/{tag}", Scope::of(&call, &name)?.url),
        notice,
    )
}

async fn restore(
    call: Extension<Call>,
    Path((name, digest)): Path<(String, String)>,
) -> Result<Response> {
    let restored = call
        .services
        .catalog
        .restore(&call.who, &name, &digest)
        .await;
    let tail = if restored.is_ok() {
        format!("images/{digest}")
    } else {
        "deleted".to_owned()
    };
    let notice = restored.map(|_| format!("Restored the image {}.", digest.short()));
    redirect(
        &call,
        &format!("{}/-/{tail}", Scope::of(&call, &name)?.url),
        notice,
    )
}
