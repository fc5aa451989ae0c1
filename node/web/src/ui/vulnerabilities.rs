//! The UI page that summarizes the findings of all scanned images.

use std::collections::HashSet;

use admin::catalog::Accuracy;
use askama::Template;
use axum::extract::Query;
use axum::response::Response;
use axum::routing::get;
use axum::{Extension, Router};
use proto::admin::{AffectedImages, ScanOverview};
use serde::Deserialize;

use super::page::page;
use super::show::{ShowNumber as _, ShowText as _};
use crate::call::Call;
use crate::error::Result;

pub(super) fn routes() -> Router {
    Router::new().route("/ui/vulnerabilities", get(vulnerabilities))
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Wanted {
    q: String,
    repository: String,
    /// `team` or `image`. The default is to group by vulnerability.
    by: String,
    skip: usize,
    after: String,
}

#[derive(Default, Template)]
#[template(path = "vulnerabilities.html")]
struct VulnerabilitiesPage {
    wanted: Wanted,
    found: AffectedImages,
    overview: ScanOverview,
    dated: Option<u64>,
}

/// Keeps the first of the rows that have the same tags, which are the platforms of one index.
fn fold_platforms<T>(rows: &mut Vec<T>, key: impl Fn(&T) -> (&String, &Vec<String>)) {
    let mut seen = HashSet::new();
    rows.retain(|row| {
        let (repository, tags) = key(row);
        tags.is_empty() || seen.insert((repository.clone(), tags.clone()))
    });
}

async fn vulnerabilities(call: Extension<Call>, Query(wanted): Query<Wanted>) -> Result<Response> {
    let (services, mut content) = (&call.services, VulnerabilitiesPage::default());
    if wanted.q.is_empty() {
        let overview = services.catalog.vulnerabilities(
            &call.who,
            &wanted.repository,
            wanted.skip,
            Accuracy::Recent,
        );
        (content.overview, content.dated) = overview.await?;
        fold_platforms(&mut content.overview.images, |one| {
            (&one.repository, &one.tags)
        });
    } else {
        content.found = services
            .governance
            .find_vulnerability(&call.who, &wanted.q, &wanted.after)
            .await?;
        fold_platforms(&mut content.found.images, |one| {
            (&one.repository, &one.tags)
        });
    }
    content.wanted = wanted;
    page("Vulnerabilities", "vulnerabilities", &content)
}
