//! Serves the static files that are built into the binary. Requests for them need neither a login nor a quorum.

use std::sync::LazyLock;

use axum::response::{Html, IntoResponse as _, Redirect, Response};
use http::header::{CACHE_CONTROL, CONTENT_TYPE};
use http::request::Parts;
use oci::{Algorithm, Digest};

const FILES: [(&str, &str, &str); 3] = [
    (
        "/ui/assets/ui.css",
        "text/css; charset=utf-8",
        include_str!("../../assets/ui.css"),
    ),
    (
        "/ui/assets/ui.js",
        "text/javascript; charset=utf-8",
        include_str!("../../assets/ui.js"),
    ),
    (
        "/ui/assets/icon.svg",
        "image/svg+xml",
        include_str!("../../assets/icon.svg"),
    ),
];

/// The page served at `/`. It forwards to the UI with a meta refresh instead of an HTTP redirect, because health checks
/// written for Docker's registry expect status 200.
const ROOT: &str = "<!doctype html><html lang=\"en\"><title>Argosy</title><link rel=\"icon\" href=\"/ui/assets/icon.svg\">\
    <meta http-equiv=\"refresh\" content=\"0; url=/ui/\"><a href=\"/ui/\">Argosy</a></html>\n";

/// A hash of the assets, appended to their URLs so that browsers reload them when they change.
pub(super) static VERSION: LazyLock<String> = LazyLock::new(|| {
    let digest = Digest::of(
        Algorithm::Sha256,
        FILES.map(|(_, _, text)| text).concat().as_bytes(),
    )
    .to_string();
    digest.chars().rev().take(12).collect()
});

/// Returns the response to a request for `/`, `/ui` or a static asset, and `None` for any other request.
pub fn static_file(parts: &Parts, has_ui: bool) -> Option<Response> {
    let path = parts.method.is_safe().then_some(parts.uri.path())?;
    match path {
        "/" => return Some(Html(if has_ui { ROOT } else { "" }).into_response()),
        "/ui" => return Some(Redirect::to("/ui/").into_response()),
        _ => {}
    }
    let (_, media_type, text) = FILES.into_iter().find(|(name, ..)| *name == path)?;
    // Allow caching only if the requested version is ours. During an upgrade, a page may request its assets from a node
    // that runs another version.
    let caching = if parts.uri.query() == Some(&VERSION) {
        "max-age=31536000, immutable"
    } else {
        "no-cache"
    };
    Some(([(CONTENT_TYPE, media_type), (CACHE_CONTROL, caching)], text).into_response())
}
