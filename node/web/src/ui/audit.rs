//! The UI page of the audit log, and its export as CSV.

use admin::{AdminError, EventFilter, EventPage};
use askama::Template;
use axum::extract::Query;
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use axum::{Extension, Router};
use http::header::{CONTENT_DISPOSITION, CONTENT_TYPE};
use proto::record::Event;
use responses::HttpError;
use serde::Deserialize;

use super::page::page;
use super::show::{ShowNumber as _, ShowText as _};
use crate::call::Call;
use crate::error::Result;

const PAGE: usize = 50;
const EXPORTED_AT_ONCE: usize = 1000;
const EXPORT_MAX_BYTES: usize = 16 << 20;
const COLUMNS: [&str; 8] = [
    "sequence",
    "time",
    "principal",
    "action",
    "target",
    "digest",
    "tags",
    "detail",
];

pub(super) fn routes() -> Router {
    Router::new()
        .route("/ui/audit", get(audit))
        .route("/ui/audit.csv", get(export))
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Wanted {
    principal: String,
    action: String,
    target: String,
    from: String,
    until: String,
    before: Option<u64>,
    scanner: bool,
    blobs: bool,
}

/// Returns true if `text` is `REPOSITORY:TAG`. The name of an account looks the same, and begins the target of a grant.
fn names_tag(text: &str) -> bool {
    text.split_once(':').is_some_and(|(repository, tag)| {
        !matches!(repository, "user" | "robot" | "group" | "anonymous")
            && oci::RepositoryName::parse(repository).is_ok()
            && oci::Tag::parse(tag).is_ok()
    })
}

impl Wanted {
    fn filter(&self, call: &Call) -> Result<EventFilter> {
        // Treat text without a `*` as a substring search, since users often type only part of a name.
        let pattern = |text: &str| {
            if text.contains(['*', ',']) {
                text.trim().to_owned()
            } else {
                format!("*{}*", text.trim())
            }
        };
        // A tag must match to its end, or a search for `app:v3` would show who deleted `app:v30`.
        let mut target = pattern(&self.target);
        if names_tag(self.target.trim()) {
            target.pop();
        }
        // A search for a digest may be for a blob.
        let asks_for_blobs =
            self.action.contains("blob") || oci::TypedImage::parse(&self.target).digest.is_some();
        Ok(EventFilter {
            principal: pattern(&self.principal),
            action: pattern(&self.action),
            target,
            hides_scanner: !self.scanner && !self.principal.contains("scanner"),
            hides_blob_pushes: !self.blobs && !asks_for_blobs,
            ..call
                .services
                .admin
                .events_between(&self.from, &self.until)?
        })
    }

    /// Returns the filter as a query string.
    fn query(&self) -> String {
        let (scanner, blobs) = (self.scanner.to_string(), self.blobs.to_string());
        let pairs = [
            ("principal", &self.principal),
            ("action", &self.action),
            ("target", &self.target),
            ("from", &self.from),
            ("until", &self.until),
            ("scanner", &scanner),
            ("blobs", &blobs),
        ];
        form_urlencoded::Serializer::new(String::new())
            .extend_pairs(pairs)
            .finish()
    }
}

#[derive(Template)]
#[template(path = "audit.html")]
struct AuditPage {
    list: EventPage,
    wanted: Wanted,
}

async fn audit(call: Extension<Call>, Query(wanted): Query<Wanted>) -> Result<Response> {
    let filter = wanted.filter(&call)?;
    let list = call
        .services
        .admin
        .events(&call.who, &filter, wanted.before, PAGE)
        .await?;
    page("Audit log", "audit", &AuditPage { list, wanted })
}

/// Prevents CSV formula injection by putting an apostrophe before text that looks like a formula. It checks the start
/// of the cell, and the text after each semicolon, tab or line break, because some spreadsheets split cells there.
fn as_text(cell: &str) -> String {
    let guarded = cell.split_inclusive([';', '\t', '\r', '\n']).map(|part| {
        let start = part.trim_start_matches(|c: char| c.is_whitespace() || c == '"');
        let is_formula = start.starts_with(['=', '+', '-', '@', '＝', '＋', '－', '＠']);
        format!("{}{part}", if is_formula { "'" } else { "" })
    });
    guarded.collect()
}

fn row(event: &Event) -> [String; 8] {
    let (sequence, time, tags) = (
        event.sequence.to_string(),
        event.unix_ms.rfc3339(),
        event.tags.join(" "),
    );
    [
        &sequence,
        &time,
        &event.principal,
        &event.action,
        &event.target,
        &event.digest,
        &tags,
        &event.detail,
    ]
    .map(|cell| as_text(cell))
}

async fn export(call: Extension<Call>, Query(wanted): Query<Wanted>) -> Result<Response> {
    // Excel reads the file as UTF-8 only if it begins with a byte order mark.
    let mut csv = csv::Writer::from_writer("\u{feff}".as_bytes().to_vec());
    csv.write_record(COLUMNS).map_err(HttpError::unexpected)?;
    let (filter, mut before) = (wanted.filter(&call)?, Some(u64::MAX));
    while before.is_some() {
        let list = call
            .services
            .admin
            .events(&call.who, &filter, before, EXPORTED_AT_ONCE)
            .await?;
        for event in &list.events {
            csv.write_record(row(event))
                .map_err(HttpError::unexpected)?;
        }
        if csv.get_ref().len() > EXPORT_MAX_BYTES {
            let problem = format!(
                "the export would be larger than {} MiB; choose a shorter period",
                EXPORT_MAX_BYTES >> 20
            );
            return Err(AdminError::Precondition(problem).into());
        }
        before = list.next;
    }
    let headers = [
        (CONTENT_TYPE, "text/csv; charset=utf-8"),
        (CONTENT_DISPOSITION, "attachment; filename=\"audit.csv\""),
    ];
    Ok((headers, csv.into_inner().map_err(HttpError::unexpected)?).into_response())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_cell_can_become_a_formula() {
        for (cell, expected) in [
            ("user:ann", "user:ann"),
            ("=cmd|' /C calc'!A0", "'=cmd|' /C calc'!A0"),
            ("  @SUM(A1)", "'  @SUM(A1)"),
            ("a;+1\t-2\n\"=3", "a;'+1\t'-2\n'\"=3"),
            ("a-b=c", "a-b=c"),
        ] {
            assert_eq!(as_text(cell), expected);
        }
    }
}
