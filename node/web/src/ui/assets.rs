//! The files that are built into the binary. They need no login and no quorum.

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

/// No redirect: health checks written for Docker's registry expect 200 here.
const ROOT: &str = "<!doctype html><html lang=\"en\"><title>Argosy</title><link rel=\"icon\" href=\"/ui/assets/icon.svg\">\
    <meta http-equiv=\"refresh\" content=\"0; url=/ui/\"><a href=\"/ui/\">Argosy</a></html>\n";

/// The query of asset URLs, which changes with their content.
pub(super) static VERSION: LazyLock<String> = LazyLock::new(|| {
    let digest = Digest::of(
        Algorithm::Sha256,
        FILES.map(|(_, _, text)| text).concat().as_bytes(),
    )
    .to_string();
    digest.chars().rev().take(12).collect()
});

/// The response for `/` or an asset, if the request is for one.
pub fn static_file(parts: &Parts, has_ui: bool) -> Option<Response> {
    let path = Some(parts.uri.path()).filter(|_| parts.method.is_safe())?;
    match path {
        "/" => return Some(Html(if has_ui { ROOT } else { "" }).into_response()),
        "/ui" => return Some(Redirect::to("/ui/").into_response()),
        _ => {}
    }
    let (_, media_type, text) = FILES.into_iter().find(|(name, ..)| *name == path)?;
    // During an upgrade, a page of one version may ask a node of another.
    let caching = if parts.uri.query() == Some(&VERSION) {
        "max-age=31536000, immutable"
    } else {
        "no-cache"
    };
    Some(([(CONTENT_TYPE, media_type), (CACHE_CONTROL, caching)], text).into_response())
}
