//! UI pages for image sets and download routes.

use askama::Template;
use axum::extract::Query;
use axum::response::Response;
use axum::routing::get;
use axum::{Extension, Router};
use proto::admin::{ImageSetStatus, ListImageSetsRequest, RouteExplanation};
use serde::Deserialize;

use super::page::page;
use super::show::ShowText as _;
use crate::call::Call;
use crate::error::Result;

/// The maximum number of images shown for one image set. Images that are not ready are listed first.
const IMAGES_SHOWN: usize = 500;

pub(super) fn routes() -> Router {
    Router::new().route("/ui/sites", get(sites))
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Wanted {
    set: String,
}

#[derive(Template)]
#[template(path = "sites.html")]
struct SitesPage {
    sets: Vec<ImageSetStatus>,
    /// The download routes, or `None` if the user is not an administrator.
    routes: Option<Vec<RouteExplanation>>,
}

#[derive(Template)]
#[template(path = "imageset.html")]
struct SetPage {
    set: ImageSetStatus,
}

fn ready_edges(set: &ImageSetStatus) -> usize {
    set.edges
        .iter()
        .filter(|edge| edge.state == "ready")
        .count()
}

/// Returns the CSS class of the badge for `state`.
fn style(state: &str) -> &'static str {
    match state {
        "ready" => "good",
        "fetching" | "outside" => "info",
        "stale" | "skipped" | "unreachable" => "warn",
        _ => "bad",
    }
}

async fn sites(call: Extension<Call>, Query(wanted): Query<Wanted>) -> Result<Response> {
    let (governance, who) = (&call.services.governance, &call.who);
    let with_images = !wanted.set.is_empty();
    let request = ListImageSetsRequest {
        name: wanted.set,
        with_images,
    };
    let mut sets = governance.image_sets(who, request).await?;
    if with_images && let Some(mut set) = sets.pop() {
        set.images.sort_by_key(|image| image.state == "ready");
        set.images.truncate(IMAGES_SHOWN);
        return page(set.name.clone(), "sites", &SetPage { set });
    }
    let routes = if who.authorize().is_ok() {
        Some(governance.routes(who).await?)
    } else {
        None
    };
    page("Sites", "sites", &SitesPage { sets, routes })
}
