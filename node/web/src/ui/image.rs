//! UI handlers for the image page and file downloads.

use admin::catalog::{Attachment, Image, Layer};
use askama::Template;
use askama::filters::Safe;
use axum::body::Body;
use axum::extract::{Path, Query};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, post};
use axum::{Extension, Router};
use http::header::{CONTENT_DISPOSITION, CONTENT_LENGTH, CONTENT_TYPE};
use policy::scan::parse_severity;
use proto::admin::{
    ExplainImageRequest, ImageExplanation, ImageVerdict, ReadmeReply, ShownFinding,
};
use responses::HttpError;
use serde::Deserialize;

use super::content::{Scope, kind_of, pull_command};
use super::markdown;
use super::page::{page, redirect};
use super::show::{ShowNumber as _, ShowText as _};
use crate::call::Call;
use crate::error::Result;

const FINDINGS_PAGE: usize = 20;

pub(super) fn routes() -> Router {
    Router::new()
        .route("/ui/repositories/{name}/-/images/{reference}", get(image))
        .route(
            "/ui/repositories/{name}/-/images/{reference}/scan",
            post(request_scan),
        )
        .route(
            "/ui/repositories/{name}/-/files/{digest}/{file}",
            get(download),
        )
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Wanted {
    q: String,
    /// The lowest severity of the findings to show.
    severity: String,
    fixable: bool,
    skip: usize,
    /// The account whose access the page explains. If empty, it is the current user.
    #[serde(rename = "as")]
    principal: String,
}

impl Wanted {
    fn matches(&self, finding: &ShownFinding) -> bool {
        let text = self.q.trim().to_lowercase();
        [&finding.id, &finding.package, &finding.source_package]
            .iter()
            .any(|field| field.to_lowercase().contains(&text))
            && parse_severity(&finding.severity) >= parse_severity(&self.severity)
            && !(self.fixable && finding.fixed.is_empty())
    }
}

#[derive(Template)]
#[template(path = "image.html")]
struct ImagePage<'a> {
    scope: Scope,
    reference: &'a str,
    image: Image,
    /// The files of a chart or a model, and the README among them as HTML.
    files: ReadmeReply,
    readme: Option<Safe<String>>,
    sees_pullers: bool,
    verdict: ImageVerdict,
    /// The explanation of the image's state, or an error message if it could not be determined.
    explanation: std::result::Result<ImageExplanation, String>,
    may_ask_as: bool,
    /// The current page of the scan findings that match the filter.
    findings: Vec<ShownFinding>,
    matching: usize,
    wanted: Wanted,
    may_scan: bool,
    may_copy: bool,
    may_block: bool,
    is_blocked: bool,
    host: &'a str,
}

/// Turns `text` into a file name that is safe to use in a URL, in an HTTP header and on disk.
fn file_name(text: &str) -> String {
    text.chars()
        .take(100)
        .map(|c| {
            if c.is_ascii_alphanumeric() || ".-".contains(c) {
                c
            } else {
                '_'
            }
        })
        .skip_while(|c| *c == '.')
        .collect()
}

impl ImagePage<'_> {
    /// Returns the reason why the current user may not pull this image. Returns `None` if no refusal is known, or if
    /// the page explains another account's access.
    fn refusal(&self) -> Option<&str> {
        let pull = self.explanation.as_ref().ok()?.pull.as_ref()?;
        let is_own = self.wanted.principal.trim().is_empty();
        (is_own && pull.outcome == "refused").then_some(pull.reason.as_str())
    }

    fn has_findings(&self) -> bool {
        self.verdict
            .scans
            .iter()
            .any(|scan| !scan.summary.is_empty())
    }

    /// Returns true if the section "Protection and access" starts expanded. A refused pull expands it. A refused push
    /// does not, because most readers have only pull access.
    fn is_unfolded(&self) -> bool {
        let is_asked = !self.wanted.principal.trim().is_empty();
        is_asked || self.refusal().is_some() || self.explanation.is_err()
    }

    fn file_url(&self, kind: &str, layer: &Layer) -> String {
        let extension = ["json", "xml"]
            .into_iter()
            .find(|extension| layer.media_type.ends_with(extension))
            .unwrap_or("bin");
        let name = Some(file_name(&layer.description))
            .filter(|title| !title.is_empty())
            .unwrap_or_else(|| {
                file_name(&format!("{kind}-{}.{extension}", self.image.digest.short()))
            });
        format!("{}/-/files/{}/{name}", self.scope.url, layer.digest)
    }

    fn file_urls(&self, attached: &Attachment) -> Vec<String> {
        attached
            .files
            .iter()
            .map(|layer| self.file_url(attached.detailed_kind(), layer))
            .collect()
    }
}

/// If the requested tag or image was deleted, extends the error message to say who deleted it and how.
fn with_deletion(error: HttpError, explanation: Option<&ImageExplanation>) -> HttpError {
    let deleted = explanation.filter(|one| one.state == "deleted");
    let Some(change) = deleted.and_then(|one| one.last_change.as_ref()) else {
        return error;
    };
    let mut message = format!("the tag or image was {}", change.action);
    if !change.by.is_empty() {
        message += &format!(" by {}", change.by);
    }
    error.because(&message)
}

async fn image(
    call: Extension<Call>,
    Path((name, reference)): Path<(String, String)>,
    Query(wanted): Query<Wanted>,
) -> Result<Response> {
    let governance = &call.services.governance;
    let image = call
        .services
        .catalog
        .image(&call.who, &name, &reference)
        .await;
    let question = ExplainImageRequest {
        repository: name.clone(),
        reference: reference.clone(),
        principal: wanted.principal.trim().to_owned(),
    };
    let explanation = governance.explain(&call.who, &question).await;
    let image = image.map_err(|error| with_deletion(error.into(), explanation.as_ref().ok()))?;
    // Ignore errors, so that the page still works without a quorum. It then omits the scan and signature results.
    let verdict = governance
        .inspect(&call.who, &name, &image.digest)
        .await
        .unwrap_or_default();
    let findings = verdict.scans.iter().flat_map(|scan| &scan.findings);
    let matching = findings.filter(|one| wanted.matches(one));
    let repository = oci::RepositoryName::parse(&name)?;
    let files = call
        .services
        .catalog
        .readme(&call.who, &name, &image.digest)
        .await?;
    let content = ImagePage {
        readme: markdown::render(&files.readme).await?,
        files,
        sees_pullers: call.who.sees_pullers(&repository),
        findings: matching
            .clone()
            .skip(wanted.skip)
            .take(FINDINGS_PAGE)
            .cloned()
            .collect(),
        matching: matching.count(),
        may_copy: call.who.require_somewhere(access::Role::Push).is_ok(),
        may_block: call.who.owns(&name),
        is_blocked: governance.is_blocked(&name, &image.digest),
        verdict,
        explanation: explanation.map_err(|error| HttpError::from(error).message().to_owned()),
        may_ask_as: call.who.is_manager(),
        wanted,
        may_scan: governance.may_scan(&call.who, &repository),
        scope: Scope::of(&call, &name)?,
        reference: &reference,
        image,
        host: call.host(),
    };
    page(
        format!("{name}:{}", reference.short()),
        "repositories",
        &content,
    )
}

/// Serves a blob as a file download. The media type given at push time is never used, so that browsers do not render
/// untrusted content.
async fn download(
    call: Extension<Call>,
    Path((name, digest, file)): Path<(String, String, String)>,
) -> Result<Response> {
    let (size_bytes, bytes) = call
        .services
        .catalog
        .file(&call.who, &name, &digest)
        .await?;
    let headers = [
        (CONTENT_TYPE, "application/octet-stream".to_owned()),
        (CONTENT_LENGTH, size_bytes.to_string()),
        (
            CONTENT_DISPOSITION,
            format!("attachment; filename=\"{}\"", file_name(&file)),
        ),
    ];
    Ok((headers, Body::from_stream(bytes)).into_response())
}

async fn request_scan(
    call: Extension<Call>,
    Path((name, reference)): Path<(String, String)>,
) -> Result<Response> {
    let path = format!(
        "/ui/repositories/{}/-/images/{}",
        oci::RepositoryName::parse(&name)?,
        oci::Reference::parse(&reference)?
    );
    call.review.proceed_without_plan()?;
    let queued = call
        .services
        .governance
        .request_scan(&call.who, &name, &reference)
        .await;
    redirect(
        &call,
        &path,
        queued.map(|_| "The scan is queued.".to_owned()),
    )
}
