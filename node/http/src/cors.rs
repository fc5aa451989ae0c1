//! CORS rules for `/v2/` and `/api/`. Cross-origin requests to the web UI are never allowed.

use std::sync::Arc;
use std::time::Duration;

use http::request::Parts;
use http::{HeaderName, HeaderValue, Method, header};
use tower_http::cors::{AllowCredentials, AllowHeaders, AllowOrigin, CorsLayer};

use super::headers;

const PREFLIGHT_MAX_AGE: Duration = Duration::from_secs(600);
const METHODS: [Method; 6] = [
    Method::GET,
    Method::HEAD,
    Method::POST,
    Method::PUT,
    Method::PATCH,
    Method::DELETE,
];
const EXPOSED: [HeaderName; 18] = [
    header::CONTENT_RANGE,
    header::ETAG,
    header::LINK,
    header::LOCATION,
    header::RANGE,
    header::RETRY_AFTER,
    header::WWW_AUTHENTICATE,
    headers::ARGOSY_LAG,
    headers::ARGOSY_REVISION,
    headers::DOCKER_API_VERSION,
    headers::DOCKER_CONTENT_DIGEST,
    headers::DOCKER_UPLOAD_UUID,
    headers::OCI_CHUNK_MIN_LENGTH,
    headers::OCI_FILTERS_APPLIED,
    headers::OCI_NAMESPACE,
    headers::OCI_SUBJECT,
    headers::OCI_TAG,
    headers::REQUEST_ID,
];

#[derive(Clone)]
pub(super) struct Cors {
    named: Arc<[String]>,
    allows_any: bool,
}

impl Cors {
    pub(super) fn new(origins: &[String]) -> Cors {
        Cors {
            named: origins
                .iter()
                .map(|origin| origin.trim_end_matches('/').to_lowercase())
                .collect(),
            allows_any: origins.iter().any(|origin| origin == "*"),
        }
    }

    /// Returns true if `origin` is listed explicitly rather than through `*`. Only such origins may send the browser's
    /// credentials, such as a client certificate.
    pub(super) fn names(&self, origin: &HeaderValue) -> bool {
        self.named.iter().any(|named| origin == named)
    }

    pub(super) fn allows(&self, origin: &HeaderValue) -> bool {
        self.allows_any || self.names(origin)
    }

    pub(super) fn layer(&self) -> Option<CorsLayer> {
        let is_shared = |parts: &Parts| {
            ["/v2/", "/api/"]
                .iter()
                .any(|prefix| parts.uri.path().starts_with(prefix))
        };
        let (origins, credentials) = (self.clone(), self.clone());
        let layer = CorsLayer::new()
            .allow_origin(AllowOrigin::predicate(move |origin, parts| {
                is_shared(parts) && origins.allows(origin)
            }))
            .allow_credentials(AllowCredentials::predicate(move |origin, parts| {
                is_shared(parts) && credentials.names(origin)
            }))
            .allow_methods(METHODS)
            .allow_headers(AllowHeaders::mirror_request())
            .expose_headers(EXPOSED)
            .max_age(PREFLIGHT_MAX_AGE);
        (!self.named.is_empty()).then_some(layer)
    }
}
