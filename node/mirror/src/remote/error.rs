//! Describes a failed request to another registry.

use registry::content::ContentError;

/// Converts an error of the HTTP client into one that may be shown to users.
pub(super) fn request_failed(error: reqwest::Error) -> ContentError {
    // Report only the host, because the URL of a redirect may contain a signature.
    let host = error
        .url()
        .map_or("the remote registry", |url| url.authority());
    // Strip any `user:password@` from the host.
    let host = host.rsplit('@').next().unwrap_or_default().to_owned();
    let reason = match trust::Cause::behind(&error) {
        Some(cause) => cause.explain("pass its CA with --ca-file"),
        None if error.is_timeout() => "the request timed out".to_owned(),
        None => trust::web::describe(&error.without_url()),
    };
    ContentError::Unavailable(format!("{host}: {reason}"))
}
