//! Normalizes the image names and principals in a request's query parameters, so that their common spellings are
//! accepted.

use admin::AdminError;
use axum::response::Response;
use http::{HeaderName, Uri};
use oci::{Reference, RepositoryName};
use proto::admin::{NameKind, ReadNameRequest};
use responses::headers;

use crate::call::Call;
use crate::error::Result;

/// The maximum number of query parameters that are normalized in one request. No route takes more names than this.
const CONVERTED_MAX: usize = 2;

/// A response extension with notes that tell the user how the names in the query were interpreted. The UI shows the
/// notes above the page.
#[derive(Clone, Default)]
pub(crate) struct Notes(pub(crate) Vec<String>);

fn kind_of(path: &str, parameter: &str) -> Option<NameKind> {
    match (parameter, path) {
        ("repository" | "pattern", _)
        | ("q", "/api/v1/repositories" | "/api/v1/vulnerabilities") => Some(NameKind::Repository),
        ("target", _) => Some(NameKind::Target),
        ("principal", _) => Some(NameKind::Actor),
        ("as", _) => Some(NameKind::Subject),
        _ => None,
    }
}

/// Replaces the names in the query of `uri` with their canonical forms, which the services expect.
pub(crate) async fn convert(call: &Call, uri: &mut Uri) -> Result<Notes> {
    let query = form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes());
    let (mut pairs, mut notes) = (Vec::from_iter(query.into_owned()), Notes::default());
    let named = pairs.iter_mut().filter_map(|(parameter, text)| {
        let kind = kind_of(uri.path(), parameter)?;
        (!text.trim().is_empty()).then_some((kind, text))
    });
    let named = Vec::from_iter(named.take(CONVERTED_MAX));
    if named.is_empty() {
        return Ok(notes);
    }
    for (kind, text) in named {
        let request = ReadNameRequest {
            text: text.clone(),
            kind: kind.into(),
            host: call.host().to_owned(),
            ..ReadNameRequest::default()
        };
        let reading = call.services.catalog.read_name(&call.who, request).await?;
        *text = reading.name;
        notes.0.extend(reading.notes);
    }
    let query = form_urlencoded::Serializer::new(String::new())
        .extend_pairs(pairs)
        .finish();
    if let Ok(converted) = format!("{}?{query}", uri.path()).parse() {
        *uri = converted;
    }
    Ok(notes)
}

/// Joins the repository and the tag or digest of a request's path into one image name.
pub(crate) fn image(name: &str, reference: &str) -> Result<String> {
    let name = RepositoryName::parse(name).map_err(AdminError::from)?;
    Ok(
        match Reference::parse(reference).map_err(AdminError::from)? {
            Reference::Tag(tag) => format!("{name}:{tag}"),
            Reference::Digest(digest) => format!("{name}@{digest}"),
        },
    )
}

impl Notes {
    /// Adds the notes to a response of the REST API as headers.
    pub(crate) fn add_headers(&self, response: &mut Response) {
        for note in &self.0 {
            let name = HeaderName::from_static("argosy-warning");
            let text = note.escape_default().to_string();
            response.headers_mut().append(name, headers::value(&text));
        }
    }
}
