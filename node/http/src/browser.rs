//! Protects browser users with security headers, and with an origin check against cross-site request forgery.

use http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, COOKIE, ORIGIN, REFERRER_POLICY,
    X_CONTENT_TYPE_OPTIONS, X_FRAME_OPTIONS,
};
use http::request::Parts;
use http::{HeaderMap, HeaderValue, StatusCode};
use responses::HttpError;

use super::cors::Cors;
use super::headers;
use super::location::Locations;

const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
    form-action 'self'; frame-ancestors 'none'; base-uri 'none'";

pub(super) fn add_security_headers(headers: &mut HeaderMap) {
    for (name, value) in [
        (CONTENT_SECURITY_POLICY, POLICY),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (X_FRAME_OPTIONS, "DENY"),
        // With `no-referrer`, browsers would send forms with the origin `null`.
        (REFERRER_POLICY, "same-origin"),
        (CACHE_CONTROL, "no-store"),
    ] {
        headers
            .entry(name)
            .or_insert(HeaderValue::from_static(value));
    }
}

/// Refuses cross-site requests that would change state (CSRF protection).
///
/// Browsers send `Sec-Fetch-Site` to HTTPS and loopback URLs, and `Origin` to all URLs. A page cannot forge either
/// header. Unlike a CSRF token, this check also protects the login form and clusters without authentication.
pub(super) fn check_origin(parts: &Parts, own_origin: &str, cors: &Cors) -> Result<(), HttpError> {
    let (origin, is_api) = (
        parts.headers.get(ORIGIN),
        parts.uri.path().starts_with("/api/"),
    );
    let host = |origin: &str| {
        origin
            .split_once("://")
            .map(|(_, host)| host.to_ascii_lowercase())
    };
    let is_own = match (headers::text(&parts.headers, "sec-fetch-site"), origin) {
        (Some(site), _) => matches!(site, "same-origin" | "none"),
        // Compare only the hosts, because a proxy that terminates TLS may not report the original scheme.
        (None, Some(origin)) => origin.to_str().ok().and_then(host).is_some_and(|given| {
            let direct = Locations::OfRequest.origin(parts).unwrap_or_default();
            [own_origin, &direct]
                .into_iter()
                .flat_map(host)
                .any(|own| own == given)
        }),
        (None, None) => is_api || !parts.headers.contains_key(COOKIE),
    };
    // If the origin is allowed only through the CORS wildcard (`*`), accept only requests that need a preflight. The
    // preflight response stops the browser from attaching the user's credentials.
    let is_preflighted = parts.method != http::Method::POST
        || headers::text(&parts.headers, http::header::CONTENT_TYPE)
            .is_some_and(|text| text.starts_with("application/json"));
    let is_shared = is_api
        && origin
            .is_some_and(|origin| cors.names(origin) || (cors.allows(origin) && is_preflighted));
    if parts.method.is_safe() || is_own || is_shared {
        return Ok(());
    }
    let message = "the request came from another site; if the registry is behind a proxy, make the proxy \
         forward the Host header, or set http.external_url";
    Err(HttpError::named(StatusCode::FORBIDDEN, "DENIED", message))
}
