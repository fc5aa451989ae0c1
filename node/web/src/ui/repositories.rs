//! The UI page that lists repositories, and searches for images.

use std::cmp::Reverse;

use admin::catalog;
use askama::Template;
use axum::extract::Query;
use axum::response::Response;
use axum::routing::get;
use axum::{Extension, Router};
use proto::admin::{FindImagesRequest, FoundImages, NameKind, ReadNameRequest, RepositoryPage};
use serde::Deserialize;

use super::page::page;
use super::show::{ShowNumber as _, ShowText as _};
use crate::call::Call;
use crate::error::Result;

const PAGE: usize = 50;
const IMAGES_PAGE: u32 = 50;
/// The page size when sorting by size or push time. It is large because repositories are sorted only within a page.
/// Sorting all of them would require measuring every repository.
const SORTED_PAGE: usize = 1000;

pub(super) fn routes() -> Router {
    Router::new().route("/ui/", get(repositories))
}

#[derive(Clone, Copy, Default, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
enum Order {
    #[default]
    Name,
    Size,
    Pushed,
}

impl Order {
    fn key(self) -> &'static str {
        match self {
            Order::Name => "name",
            Order::Size => "size",
            Order::Pushed => "pushed",
        }
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Wanted {
    q: String,
    after: Option<String>,
    /// The pagination cursor for the images that the search found. They are paginated separately from the repositories.
    image: Option<String>,
    all: bool,
    sort: Order,
}

#[derive(Template)]
#[template(path = "repositories.html")]
struct RepositoriesPage<'a> {
    list: RepositoryPage,
    /// The images whose tags or digests match the search.
    found: FoundImages,
    quotas: Vec<proto::admin::QuotaUse>,
    wanted: Wanted,
    host: &'a str,
    needs_login: bool,
}

impl RepositoriesPage<'_> {
    fn total(&self) -> String {
        let all = &self.list.repositories;
        let bytes: u64 = all.iter().map(|one| one.total_bytes).sum();
        let is_paged = self.list.next.is_some() || self.wanted.after.is_some();
        format!(
            "{}{} with a total size of {}",
            if is_paged { "This page has " } else { "" },
            input::counted(all.len(), "repository"),
            bytes.size()
        )
    }
}

/// Runs a search. Returns the normalized search text, which is used to filter repository names, and the images whose
/// tags or digests match.
async fn search(call: &Call, wanted: &Wanted) -> Result<(String, FoundImages)> {
    if wanted.q.trim().is_empty() {
        return Ok(Default::default());
    }
    let (catalog, host) = (&call.services.catalog, call.host().to_owned());
    let name = ReadNameRequest {
        text: wanted.q.clone(),
        kind: NameKind::Pattern.into(),
        host: host.clone(),
        ..ReadNameRequest::default()
    };
    let images = FindImagesRequest {
        text: wanted.q.clone(),
        after: wanted.image.clone(),
        limit: IMAGES_PAGE,
        by_version: false,
        host,
        omits_names: true,
    };
    let found = catalog.find(&call.who, images).await?;
    Ok((catalog.read_name(&call.who, name).await?.name, found))
}

async fn repositories(call: Extension<Call>, Query(wanted): Query<Wanted>) -> Result<Response> {
    let (search, found) = search(&call, &wanted).await?;
    let query = catalog::Query {
        search,
        after: wanted.after.clone(),
        limit: if wanted.sort == Order::Name {
            PAGE
        } else {
            SORTED_PAGE
        },
    };
    let catalog = &call.services.catalog;
    let mut list = catalog.repositories(&call.who, query, wanted.all).await?;
    match wanted.sort {
        Order::Name => {}
        Order::Size => list
            .repositories
            .sort_by_key(|one| Reverse(one.total_bytes)),
        Order::Pushed => list
            .repositories
            .sort_by_key(|one| Reverse(one.pushed_unix_ms)),
    }
    let content = RepositoriesPage {
        list,
        found,
        quotas: call.services.admin.quota_warnings(&call.who)?,
        wanted,
        host: call.host(),
        needs_login: call.who.session().is_some(),
    };
    page("Repositories", "repositories", &content)
}
