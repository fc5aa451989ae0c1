//! Pages of repositories, tags and images.

use admin::AdminError;
use admin::catalog::{self, DeletedPage, History, Image, SORTED_MAX, TagOrder};
use askama::Template;
use axum::extract::{Path, Query};
use axum::response::Response;
use axum::routing::{get, post};
use axum::{Extension, Form, Router};
use oci::RepositoryName;
use proto::admin::{Repository, RepositoryPage, TagPage};
use serde::Deserialize;

use super::page::{page, redirect};
use super::show::{ShowNumber as _, ShowText as _};
use crate::http::web::call::Call;
use crate::http::web::error::Result;

const PAGE: usize = 50;
const SECTION: &str = "repositories";

pub(super) fn routes() -> Router {
    let repository = Router::new()
        .route("/", get(tags))
        .route("/-/delete", post(delete_repository))
        .route("/-/tags/{tag}", get(history))
        .route("/-/tags/{tag}/delete", post(delete_tag))
        .route("/-/tags/{tag}/rollback", post(roll_back))
        .route("/-/images/{reference}", get(image))
        .route("/-/images/{reference}/delete", post(delete_image))
        .route("/-/deleted", get(deleted))
        .route("/-/deleted/{digest}/restore", post(restore));
    Router::new()
        .route("/ui/", get(repositories))
        .nest("/ui/repositories/{name}", repository)
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Wanted {
    q: String,
    after: Option<String>,
    before: Option<u64>,
    all: bool,
    sort: Option<TagOrder>,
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

/// A repository, and which buttons its pages show.
struct Scope {
    name: String,
    url: String,
    may_delete: bool,
    may_move: bool,
    may_restore: bool,
}

impl Scope {
    fn of(call: &Call, name: &str) -> Result<Scope> {
        let (parsed, catalog) = (
            RepositoryName::parse(name).map_err(AdminError::from)?,
            &call.services.catalog,
        );
        Ok(Scope {
            name: name.to_owned(),
            url: format!("/ui/repositories/{name}"),
            may_delete: catalog.may_delete(&call.who, &parsed).is_ok(),
            may_move: catalog.may_move_tags(&call.who, &parsed).is_ok(),
            may_restore: call.who.require_restore(&parsed).is_ok(),
        })
    }
}

#[derive(Template)]
#[template(path = "repositories.html")]
struct RepositoriesPage<'a> {
    list: RepositoryPage,
    wanted: Wanted,
    host: &'a str,
    needs_login: bool,
}

async fn repositories(call: Extension<Call>, Query(wanted): Query<Wanted>) -> Result<Response> {
    let list = call
        .services
        .catalog
        .repositories(&call.who, wanted.query(), wanted.all)
        .await?;
    page(
        "Repositories",
        SECTION,
        &RepositoriesPage {
            list,
            wanted,
            host: call.host(),
            needs_login: call.who.session().is_some(),
        },
    )
}

#[derive(Template)]
#[template(path = "tags.html")]
struct TagsPage<'a> {
    scope: Scope,
    repository: Repository,
    list: TagPage,
    wanted: Wanted,
    can_sort: bool,
    sort: &'static str,
    host: &'a str,
}

async fn tags(
    call: Extension<Call>,
    Path(name): Path<String>,
    Query(wanted): Query<Wanted>,
) -> Result<Response> {
    let repository = call.services.catalog.repository(&call.who, &name).await?;
    // With a margin, because the count may be a few seconds old.
    let can_sort = repository.tags <= (SORTED_MAX * 4 / 5) as u64;
    let order = wanted.sort.unwrap_or(if can_sort {
        TagOrder::Pushed
    } else {
        TagOrder::Name
    });
    let list = call
        .services
        .catalog
        .tags(&call.who, &name, wanted.query(), order)
        .await?;
    let sort = if order == TagOrder::Name {
        "name"
    } else {
        "pushed"
    };
    page(
        &name,
        SECTION,
        &TagsPage {
            scope: Scope::of(&call, &name)?,
            repository,
            list,
            wanted,
            can_sort,
            sort,
            host: call.host(),
        },
    )
}

/// `reference` is a valid tag or digest, and so needs no quoting.
fn pull_command(host: &str, name: &str, reference: &str, kind: &str) -> String {
    let separator = if reference.contains(':') { '@' } else { ':' };
    match kind {
        // Helm stores the `+` of a version as `_`.
        "chart" if separator == ':' => format!(
            "helm pull oci://{host}/{name} --version {}",
            reference.replace('_', "+")
        ),
        "chart" => format!("helm pull oci://{host}/{name}@{reference}"),
        "image" | "index" | "" => format!("docker pull {host}/{name}{separator}{reference}"),
        _ => format!("oras pull {host}/{name}{separator}{reference}"),
    }
}

fn kind_of(summary: &Option<proto::admin::ImageSummary>) -> &str {
    summary.as_ref().map_or("", |summary| &summary.kind)
}

#[derive(Template)]
#[template(path = "image.html")]
struct ImagePage<'a> {
    scope: Scope,
    reference: &'a str,
    image: Image,
    verdict: proto::admin::ImageVerdict,
    may_scan: bool,
    host: &'a str,
}

async fn image(
    call: Extension<Call>,
    Path((name, reference)): Path<(String, String)>,
) -> Result<Response> {
    let image = call
        .services
        .catalog
        .image(&call.who, &name, &reference)
        .await?;
    // The page also serves without a quorum, and says nothing of what cannot be determined.
    let verdict = call
        .services
        .governance
        .inspect(&call.who, &name, &image.digest)
        .await
        .unwrap_or_default();
    let content = ImagePage {
        verdict,
        may_scan: call
            .services
            .governance
            .may_scan(&call.who, &oci::RepositoryName::parse(&name)?),
        scope: Scope::of(&call, &name)?,
        reference: &reference,
        image,
        host: call.host(),
    };
    page(format!("{name}:{}", reference.short()), SECTION, &content)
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
    /// `None` while authentication is off.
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
            "Deleted the tag {tag}. Rolling back brings it back."
        )),
    )
}

async fn delete_image(
    call: Extension<Call>,
    Path((name, digest)): Path<(String, String)>,
) -> Result<Response> {
    let deleted = call
        .services
        .catalog
        .delete_image(&call.who, &name, &digest)
        .await;
    redirect(
        &call,
        &Scope::of(&call, &name)?.url,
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
