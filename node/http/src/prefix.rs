//! Makes the `/v2/` API also available under the path prefix configured in `http.prefix`.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use http::header::{LINK, LOCATION, WWW_AUTHENTICATE};

use super::headers::{text, value};

/// Middleware that removes `prefix` from the request path and adds it to URLs in response headers. `prefix` has a
/// leading slash and no trailing slash.
pub(super) async fn strip(
    State(prefix): State<Arc<str>>,
    mut request: Request,
    next: Next,
) -> Response {
    let mut parts = request.uri().clone().into_parts();
    let rest = parts
        .path_and_query
        .as_ref()
        .and_then(|path| path.as_str().strip_prefix(&*prefix));
    parts.path_and_query = rest
        .filter(|rest| rest.starts_with("/v2"))
        .and_then(|rest| rest.parse().ok());
    let Some(uri) = parts
        .path_and_query
        .is_some()
        .then(|| http::Uri::from_parts(parts).ok())
        .flatten()
    else {
        return next.run(request).await;
    };
    *request.uri_mut() = uri;
    let mut response = next.run(request).await;
    // Add the prefix only to this server's own URLs. A redirect may point to object storage, and a realm to an external
    // token server.
    let is_redirect = response.status().is_redirection();
    for (name, own) in [
        (LOCATION, "/v2/"),
        (LINK, "/v2/"),
        (WWW_AUTHENTICATE, "/v2/token\",service=\"argosy\""),
    ] {
        if let Some(changed) = text(response.headers(), name.clone())
            .filter(|_| !is_redirect)
            .map(|old| old.replacen(own, &format!("{prefix}{own}"), 1))
        {
            response.headers_mut().insert(name, value(&changed));
        }
    }
    response
}
