//! Warns about empty values in API requests. An unset variable in a script produces an empty value, which must not be
//! silently treated as omitted.

use admin::{Review, ReviewOptions};
use axum::response::Response;
use http::{HeaderName, Uri};
use input::Limits;
use responses::headers;
use serde_json::Value;

/// The parameters that may be empty without a warning: free text, and parameters whose empty value has a documented
/// meaning.
const ACCEPTED: [&str; 7] = [
    "after",
    "ca_pem",
    "description",
    "format",
    "password",
    "readme",
    "reason",
];
/// The maximum number of warnings in a response. They may be sent as headers, and some proxies accept only 4 KiB of
/// headers.
const WARNINGS_MAX: usize = 5;

fn is_empty(value: &Value) -> bool {
    match value {
        Value::String(text) => text.trim().is_empty(),
        Value::Array(items) => items.iter().any(is_empty),
        _ => false,
    }
}

/// Returns a warning for each query parameter or JSON key whose value is empty or contains an empty item.
fn warnings(uri: &Uri, body: &[u8]) -> Vec<String> {
    let query = form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes());
    let query = query.map(|(name, value)| (name.into_owned(), Value::from(value)));
    let members: Option<serde_json::Map<String, Value>> = Limits::SMALL
        .check_json(body)
        .ok()
        .and_then(|()| serde_json::from_slice(body).ok());
    query
        .chain(members.into_iter().flatten())
        .filter(|(name, value)| is_empty(value) && !ACCEPTED.contains(&name.as_str()))
        .map(|(name, _)| {
            let name = name.escape_default().to_string();
            format!("the input \"{name:.64}\" has an empty value")
        })
        .take(WARNINGS_MAX)
        .collect()
}

/// Returns a copy of `review` with warnings about the empty values of a write request, so that they appear in its plan.
/// `sent_path` is the path as the client sent it.
pub(crate) fn review(review: &Review, sent_path: &str, uri: &Uri, body: &[u8]) -> Review {
    let mut options: ReviewOptions = review.options().clone();
    options.warnings.extend(warnings(uri, body));
    // Warn about a trailing slash. If a script sends `repositories/shop/$NAME` with `$NAME` unset, the request would
    // change the repository `shop`.
    if sent_path.ends_with('/') {
        let text = "the last segment of the path is empty, and was ignored";
        options.warnings.push(text.to_owned());
    }
    Review::new(options)
}

/// Adds warnings about empty query parameters to the response headers. This is for read requests, which have no plan to
/// carry warnings.
pub(crate) fn annotate(mut response: Response, uri: &Uri) -> Response {
    for warning in warnings(uri, &[]) {
        let name = HeaderName::from_static("argosy-warning");
        response
            .headers_mut()
            .append(name, headers::value(&warning));
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_input_of_a_change_draws_a_warning() {
        for (target, body, count) in [
            ("/releases/r1/rollback?team=", "", 1),
            ("/releases/r1/rollback?team=+", "", 1),
            ("/releases/r1/rollback?team=shop/*", "", 0),
            ("/repositories/shop/", "", 1),
            ("/tokens", r#"{"role": "", "repositories": ["a", ""]}"#, 2),
            ("/tokens", r#"{"description": "", "owner": null}"#, 0),
            ("/webhooks", r#"{"actions": [], "format": ""}"#, 0),
        ] {
            let uri: Uri = target.parse().unwrap();
            let review = review(&Review::default(), uri.path(), &uri, body.as_bytes());
            assert_eq!(review.options().warnings.len(), count, "{target} {body}");
        }
    }

    #[test]
    fn an_empty_filter_draws_a_header() {
        let uri = "/audit?target=&after=&action=tag.*".parse().unwrap();
        let response = annotate(Response::default(), &uri);
        let warnings = Vec::from_iter(response.headers().get_all("argosy-warning"));
        assert_eq!(warnings, ["the input \"target\" has an empty value"]);
    }
}
