//! The UI page of a repository: its tags, its pulls and its README.

use admin::catalog::{self, SORTED_MAX, TagOrder, TagView};
use askama::Template;
use askama::filters::Safe;
use axum::extract::{Path, Query};
use axum::response::{IntoResponse as _, Redirect, Response};
use axum::routing::{get, post};
use axum::{Extension, Form, Router};
use oci::RepositoryName;
use proto::admin::{ListedTag, Repository, RepositoryAccess, TagPage};
use serde::Deserialize;

use super::content::{PAGE, SECTION, Scope, kind_of, pull_command};
use super::markdown;
use super::page::{described, page, redirect};
use super::plot::Plot;
use super::show::{ShowNumber as _, ShowText as _};
use crate::call::Call;
use crate::draft::Draft;
use crate::error::Result;

pub(super) fn routes() -> Router {
    Router::new()
        .route("/ui/repositories/{name}", get(tags).post(describe))
        .route(
            "/ui/repositories/{name}/-/readme",
            post(save_readme).get(tags),
        )
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Wanted {
    q: String,
    after: Option<String>,
    all: bool,
    sort: Option<TagOrder>,
    days: u32,
}

#[derive(Template)]
#[template(path = "tags.html")]
struct TagsPage<'a> {
    scope: Scope,
    repository: Repository,
    list: TagPage,
    /// Who has access to the repository, or `None` if the user may not see that.
    access: Option<RepositoryAccess>,
    plots: [Plot; 2],
    /// Sentences that say why the plots are missing.
    notes: Vec<String>,
    /// The README as Markdown, and as HTML.
    readme: (String, Option<Safe<String>>),
    wanted: Wanted,
    can_sort: bool,
    draft: &'a Draft,
    sort: &'static str,
    host: &'a str,
}

impl TagsPage<'_> {
    /// Returns the tags of each image. The images keep the order of their first tags.
    fn rows(&self) -> Vec<Vec<&ListedTag>> {
        let mut rows = Vec::<Vec<&ListedTag>>::new();
        for tag in &self.list.tags {
            match rows.iter_mut().find(|row| row[0].digest == tag.digest) {
                Some(row) => row.push(tag),
                None => rows.push(vec![tag]),
            }
        }
        rows
    }

    /// Returns the text of a form's field: what was typed if that form was refused, and otherwise `stored`.
    fn typed<'a>(&'a self, field: &str, stored: &'a str) -> &'a str {
        if self.is_refused(field) {
            self.draft.get(field)
        } else {
            stored
        }
    }

    fn is_refused(&self, field: &str) -> bool {
        self.draft.0.iter().any(|(name, _)| name == field)
    }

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
    let query = catalog::Query {
        search: wanted.q.clone(),
        after: wanted.after.clone(),
        limit: PAGE,
    };
    let (catalog, who) = (&call.services.catalog, &call.who);
    let activity = catalog.activity(who, &name, wanted.days).await?;
    let readme = catalog.readme(who, &name, "").await?.readme;
    let html = markdown::render(&readme).await?;
    let content = TagsPage {
        scope: Scope::of(&call, &name)?,
        repository,
        list: catalog.tags_as(who, &name, query, how).await?,
        access: call.services.admin.repository_access(who, &name).await.ok(),
        plots: [
            Plot::of_counts("Pulls", activity.pulls),
            Plot::of_counts("Pushes", activity.pushes),
        ],
        notes: activity.notes,
        readme: (readme, html),
        wanted,
        can_sort,
        sort: match order {
            TagOrder::Name => "name",
            TagOrder::Pushed => "pushed",
            TagOrder::Version => "version",
        },
        draft: &call.draft,
        host: call.host(),
    };
    page(&name, SECTION, &content)
}

fn immutable_by(tag: &ListedTag) -> &str {
    tag.state.as_ref().map_or("", |state| &state.immutable_by)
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

#[derive(Deserialize)]
struct Readme {
    readme: String,
}

async fn save_readme(
    call: Extension<Call>,
    Path(name): Path<String>,
    Form(fields): Form<Readme>,
) -> Result<Response> {
    let saved = call
        .services
        .catalog
        .set_readme(&call.who, &name, &fields.readme)
        .await;
    // If saving fails, redirect to the form's own path. The page there shows the submitted text, so it is not lost.
    let tail = if saved.is_ok() {
        "#readme"
    } else {
        "/-/readme"
    };
    let path = format!("{}{tail}", Scope::of(&call, &name)?.url);
    redirect(
        &call,
        &path,
        described(saved, "Saved the README.".to_owned()),
    )
}
