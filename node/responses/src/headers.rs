//! The headers of error responses.

use http::{HeaderMap, HeaderName, HeaderValue};

/// Digest of the content a request named or made.
pub const DOCKER_CONTENT_DIGEST: HeaderName = HeaderName::from_static("docker-content-digest");

/// A header value from text that cannot hold anything but visible ASCII by construction (digests, names, numbers).
pub fn value(text: &str) -> HeaderValue {
    HeaderValue::from_str(text).unwrap_or_else(|_| HeaderValue::from_static("invalid"))
}

/// The one value of a header; `None` when absent or not text.
pub fn text(headers: &HeaderMap, name: impl http::header::AsHeaderName) -> Option<&str> {
    headers.get(name).and_then(|value| value.to_str().ok())
}

/// `Range` of an upload session that has `offset_bytes` bytes. An empty one is written `0-0`, as Docker's
/// registry does; clients know it.
pub fn upload_range(offset_bytes: u64) -> String {
    format!("0-{}", offset_bytes.saturating_sub(1))
}
