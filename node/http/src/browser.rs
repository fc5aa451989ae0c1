//! Protects browser users with security headers, and with an origin check against cross-site request forgery.

use http::header::{
    AUTHORIZATION, CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, COOKIE, ORIGIN,
    REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS, X_FRAME_OPTIONS,
};
use http::request::Parts;
use http::{HeaderMap, HeaderValue, StatusCode};
use responses::HttpError;

use super::location::Locations;
use super::peer::Peer;
use super::{Front, headers};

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

/// Returns true if a page whose origin is allowed only through the CORS wildcard (`*`) cannot have sent this request
/// with the credentials of the browser's user. The response to a preflight stops the browser from attaching them.
fn lacks_ambient_credentials(parts: &Parts) -> bool {
    let starts_with =
        |name, start| headers::text(&parts.headers, name).map(|text| text.starts_with(start));
    let is_preflighted = parts.method != http::Method::POST
        || starts_with(CONTENT_TYPE, "application/json") == Some(true);
    // An upload starts with a POST that has no body, so it needs no preflight.
    let is_upload_without = parts.uri.path().starts_with("/v2/")
        && starts_with(AUTHORIZATION, "Bearer ").unwrap_or(Peer::of(parts).certificate.is_none());
    is_preflighted || is_upload_without
}

impl Front {
    /// Refuses cross-site requests that would change state (CSRF protection).
    ///
    /// Browsers send `Sec-Fetch-Site` to HTTPS and loopback URLs, and `Origin` to all URLs. A page cannot forge either
    /// header. Unlike a CSRF token, this check also protects the login form and clusters without authentication.
    pub(super) fn check_origin(&self, parts: &Parts) -> Result<(), HttpError> {
        if parts.method.is_safe() {
            return Ok(());
        }
        let origin = parts.headers.get(ORIGIN);
        let is_api = ["/api/", "/v2"]
            .iter()
            .any(|start| parts.uri.path().starts_with(start));
        let host = |origin: &str| {
            origin
                .split_once("://")
                .map(|(_, host)| host.to_ascii_lowercase())
        };
        let is_own = match (headers::text(&parts.headers, "sec-fetch-site"), origin) {
            (Some(site), _) => matches!(site, "same-origin" | "none"),
            // Compare only the hosts, because a proxy that terminates TLS may not report the original scheme.
            (None, Some(origin)) => origin.to_str().ok().and_then(host).is_some_and(|given| {
                [&self.options.locations, &Locations::OfRequest]
                    .into_iter()
                    .flat_map(|locations| host(&locations.origin(parts)?))
                    .any(|own| own == given)
            }),
            (None, None) => is_api || !parts.headers.contains_key(COOKIE),
        };
        let is_shared = origin.zip(self.cors.get()).is_some_and(|(origin, cors)| {
            cors.names(origin) || (cors.allows(origin) && lacks_ambient_credentials(parts))
        });
        if is_own || (is_api && is_shared) {
            return Ok(());
        }
        let message = "the request came from another site; if the registry is behind a proxy, make the proxy \
             forward the Host header, or set http.external_url. To let that site call the API, list it in \
             http.cors_origins";
        Err(HttpError::named(StatusCode::FORBIDDEN, "DENIED", message))
    }
}
