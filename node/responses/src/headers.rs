//! The headers of error responses.

use http::{HeaderMap, HeaderName, HeaderValue};

/// The header that gives the digest of the requested or uploaded content.
pub const DOCKER_CONTENT_DIGEST: HeaderName = HeaderName::from_static("docker-content-digest");

/// Converts text that is known to be visible ASCII, such as a digest, name or number, into a header value.
pub fn value(text: &str) -> HeaderValue {
    HeaderValue::from_str(text).unwrap_or_else(|_| HeaderValue::from_static("invalid"))
}

/// Returns the first value of a header, or `None` if the header is absent or not visible ASCII.
pub fn text(headers: &HeaderMap, name: impl http::header::AsHeaderName) -> Option<&str> {
    headers.get(name).and_then(|value| value.to_str().ok())
}

/// Returns the `Range` header for an upload that has received `offset_bytes` bytes. An empty upload is reported as
/// `0-0`, which clients expect from Docker's registry.
pub fn upload_range(offset_bytes: u64) -> String {
    format!("0-{}", offset_bytes.saturating_sub(1))
}
