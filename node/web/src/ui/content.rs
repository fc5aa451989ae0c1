//! UI pages for a single repository, its tags and its images.

use admin::AdminError;
use admin::catalog::{self, DeletedPage, History, SORTED_MAX, TagOrder, TagView};
use askama::Template;
use axum::extract::{Path, Query};
use axum::response::{IntoResponse as _, Redirect, Response};
use axum::routing::{get, post};
use axum::{Extension, Form, Router};
use oci::RepositoryName;
use proto::admin::{ManifestPage, Repository, RepositoryAccess, TagPage};
use serde::Deserialize;

use super::page::{described, page, redirect};
use super::show::{ShowNumber as _, ShowText as _};
use crate::call::Call;
use crate::draft::Draft;
use crate::error::Result;

const PAGE: usize = 50;
const SECTION: &str = "repositories";

pub(super) fn routes() -> Router {
    let repository = Router::new()
        .route("/", get(tags).post(describe))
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

/// A repository and the user's permissions on it, which determine the buttons that its pages show.
pub(super) struct Scope {
    pub(super) name: String,
    pub(super) url: String,
    pub(super) may_delete: bool,
    /// The pattern of the repository's namespace, used to link to the namespace page. `None` if the user may not open
    /// that page.
    namespace: Option<String>,
    may_move: bool,
    may_restore: bool,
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

#[derive(Template)]
#[template(path = "tags.html")]
struct TagsPage<'a> {
    scope: Scope,
    repository: Repository,
    list: TagPage,
    /// Who has access to the repository, or `None` if the user may not see that.
    access: Option<RepositoryAccess>,
    quotas: Vec<admin::QuotaUse>,
    wanted: Wanted,
    can_sort: bool,
    draft: &'a Draft,
    sort: &'static str,
    host: &'a str,
}

impl TagsPage<'_> {
    /// Returns the search text as a tag, if it is a valid tag name and the search found nothing.
    fn missing_tag(&self) -> Option<oci::Tag> {
        let tag = oci::Tag::parse(self.wanted.q.trim()).ok();
        tag.filter(|_| self.list.tags.is_empty())
    }
}

#[derive(Template)]
#[template(path = "audited_repository.html")]
struct AuditedRepositoryPage {
    scope: Scope,
    access: RepositoryAccess,
}

/// Returns true if the caller can see the repository only through the `auditor` role, and may not pull from it.
fn is_only_audited(call: &Call, name: &str) -> bool {
    let may_pull = |name| call.who.require(&name, access::Role::Pull).is_ok();
    call.who.is_auditor() && !RepositoryName::parse(name).is_ok_and(may_pull)
}

async fn audited_repository(call: &Call, name: &str) -> Result<Response> {
    let content = AuditedRepositoryPage {
        scope: Scope::of(call, name)?,
        access: call
            .services
            .admin
            .repository_access(&call.who, name)
            .await?,
    };
    page(name, SECTION, &content)
}

/// Returns true if the caller may list a repository whose name starts with `name` and a slash.
async fn is_namespace(call: &Call, name: &str) -> bool {
    let query = catalog::Query {
        search: format!("{name}/*"),
        after: None,
        limit: 1,
    };
    let listed = call.services.catalog.repositories(&call.who, query, false);
    RepositoryName::parse(name).is_ok()
        && listed.await.is_ok_and(|page| !page.repositories.is_empty())
}

async fn tags(
    call: Extension<Call>,
    Path(name): Path<String>,
    Query(wanted): Query<Wanted>,
) -> Result<Response> {
    let repository = match call.services.catalog.repository(&call.who, &name).await {
        Err(_) if is_namespace(&call, &name).await => {
            return Ok(Redirect::to(&format!("/ui/?q={name}/*")).into_response());
        }
        Err(_) if is_only_audited(&call, &name) => return audited_repository(&call, &name).await,
        repository => repository?,
    };
    // Stay 20% below the limit for sorting, because the tag count may be a few seconds old.
    let can_sort = repository.tags <= (SORTED_MAX * 4 / 5) as u64;
    let order = wanted.sort.unwrap_or(if can_sort {
        TagOrder::Pushed
    } else {
        TagOrder::Name
    });
    let how = TagView {
        order,
        is_folded: !wanted.all,
        is_plain: false,
    };
    let list = call
        .services
        .catalog
        .tags_as(&call.who, &name, wanted.query(), how)
        .await?;
    let sort = match order {
        TagOrder::Name => "name",
        TagOrder::Pushed => "pushed",
        TagOrder::Version => "version",
    };
    let access = call
        .services
        .admin
        .repository_access(&call.who, &name)
        .await;
    page(
        &name,
        SECTION,
        &TagsPage {
            scope: Scope::of(&call, &name)?,
            repository,
            list,
            access: access.ok(),
            quotas: call.services.admin.quota_warnings(&call.who, &name)?,
            wanted,
            can_sort,
            sort,
            draft: &call.draft,
            host: call.host(),
        },
    )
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

#[derive(Deserialize)]
struct Description {
    description: String,
}

async fn describe(
    call: Extension<Call>,
    Path(name): Path<String>,
    Form(fields): Form<Description>,
) -> Result<Response> {
    let saved = call
        .services
        .catalog
        .set_description(&call.who, &name, &fields.description)
        .await;
    redirect(
        &call,
        &Scope::of(&call, &name)?.url,
        described(saved, "Saved the description.".to_owned()),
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
