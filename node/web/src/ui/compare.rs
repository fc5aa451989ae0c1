//! The UI page that compares two images.

use askama::Template;
use axum::extract::Query;
use axum::response::Response;
use axum::routing::get;
use axum::{Extension, Router};
use proto::admin::{CompareImagesRequest, ComparedLayer, ImageComparison};
use responses::HttpError;
use serde::Deserialize;

use super::content::SECTION;
use super::page::page;
use super::plot::scale;
use super::show::{ShowNumber as _, ShowText as _};
use crate::call::Call;
use crate::error::Result;

pub(super) fn routes() -> Router {
    Router::new().route("/ui/diff", get(compare))
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Wanted {
    from: String,
    to: String,
    platform: String,
}

#[derive(Template)]
#[template(path = "compare.html")]
struct ComparePage {
    wanted: Wanted,
    diff: ImageComparison,
    /// The reason why the images could not be compared.
    problem: String,
}

impl ComparePage {
    /// Returns the width of a layer's bar, in thousandths of the largest layer's.
    fn width(&self, layer: &ComparedLayer) -> u64 {
        let largest = self.diff.layers.iter().map(|one| one.size_bytes).max();
        scale(layer.size_bytes, largest.unwrap_or(0), 1000).max(3)
    }

    fn growth(&self) -> Option<i64> {
        let (from, to) = self.diff.from.as_ref().zip(self.diff.to.as_ref())?;
        to.size_bytes.checked_signed_diff(from.size_bytes)
    }
}

async fn compare(call: Extension<Call>, Query(wanted): Query<Wanted>) -> Result<Response> {
    let request = CompareImagesRequest {
        from: wanted.from.clone(),
        to: wanted.to.clone(),
        platform: wanted.platform.clone(),
        host: call.host().to_owned(),
    };
    let mut content = ComparePage {
        wanted,
        diff: ImageComparison::default(),
        problem: String::new(),
    };
    let mut status = http::StatusCode::OK;
    if !request.from.is_empty() && !request.to.is_empty() {
        match call
            .services
            .catalog
            .compare(&call.who, request)
            .await
            .map_err(HttpError::from)
        {
            Ok(diff) => content.diff = diff,
            // The form stays on the page, so that a mistyped name can be corrected.
            Err(error) if matches!(error.status().as_u16(), 400 | 404 | 409) => {
                (status, content.problem) = (error.status(), error.message().to_owned());
            }
            Err(error) => return Err(error),
        }
    }
    let mut response = page("Compare images", SECTION, &content)?;
    *response.status_mut() = status;
    Ok(response)
}
