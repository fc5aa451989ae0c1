//! The metrics and the span of one request.

use std::sync::LazyLock;
use std::time::Instant;

use axum::body::Body;
use axum::response::Response;
use http::{Method, Request, StatusCode};
use prometheus::IntGauge;
use responses::Failure;
use responses::carried::{self, Carried};
use runtime::Age as _;
use runtime::metrics::{self, Counter, Latency};
use runtime::trace::{Span, SpanKind, TraceContext};

use super::headers;

const PROBE: &str = "probe";
/// The status recorded when a client disconnects before the response, following nginx.
const CLIENT_LEFT: &str = "499";

struct HttpMetrics {
    requests: Counter<2>,
    errors: Counter<2>,
    request_bytes: Counter<1>,
    response_bytes: Counter<1>,
    duration: Latency<1>,
    in_flight: Option<IntGauge>,
}

static METRICS: LazyLock<HttpMetrics> = LazyLock::new(|| HttpMetrics {
    requests: Counter::new(
        "argosy_http_requests_total",
        "Finished HTTP requests.",
        ["operation", "status"],
    ),
    errors: Counter::new(
        "argosy_http_errors_total",
        "Error responses by their error code.",
        ["operation", "code"],
    ),
    request_bytes: Counter::new(
        "argosy_http_request_bytes_total",
        "Bytes of request bodies received.",
        ["operation"],
    ),
    response_bytes: Counter::new(
        "argosy_http_response_bytes_total",
        "Bytes of response bodies sent.",
        ["operation"],
    ),
    duration: Latency::new(
        "argosy_http_request_duration_seconds",
        "Time from receiving a request's headers to sending the last byte of its response.",
        ["operation"],
    ),
    in_flight: metrics::register(IntGauge::new(
        "argosy_http_requests_in_flight",
        "HTTP requests in progress.",
    )),
});

/// Measures one request. The metrics are recorded when this value is dropped, after the last byte is sent or the client
/// disconnects.
pub(super) struct Measurement {
    operation: &'static str,
    started: Instant,
    status: Option<StatusCode>,
    pub(super) span: Span,
}

impl Measurement {
    pub(super) fn start(request: &mut Request<Body>) -> Measurement {
        let operation = operation(request.method(), request.uri().path());
        let mut span = if operation == PROBE {
            Span::default()
        } else {
            let parent = TraceContext::of_headers(|name| headers::text(request.headers(), name));
            Span::start(operation, SpanKind::Server, parent)
        };
        span.set("http.request.method", || request.method().to_string());
        let body = std::mem::take(request.body_mut());
        *request.body_mut() = carried::wrap(Received(operation), body);
        METRICS.in_flight.iter().for_each(IntGauge::inc);
        Measurement {
            operation,
            started: runtime::now(),
            status: None,
            span,
        }
    }

    pub(super) fn finish(mut self, response: Response) -> Response {
        let status = response.status();
        self.status = Some(status);
        self.span
            .set("http.response.status_code", || i64::from(status.as_u16()));
        if let Some(&Failure(code)) = response.extensions().get() {
            METRICS.errors.add([self.operation, code], 1);
            self.span.set("error.type", || code);
        }
        if status.is_server_error() {
            self.span.fail(status);
        }
        carried::carry(self, response)
    }
}

impl Carried for Measurement {
    fn count(&mut self, bytes: usize) {
        METRICS.response_bytes.add([self.operation], bytes as u64);
    }
}

impl Drop for Measurement {
    fn drop(&mut self) {
        let status = self.status.as_ref().map_or(CLIENT_LEFT, StatusCode::as_str);
        METRICS.requests.add([self.operation, status], 1);
        METRICS
            .duration
            .observe([self.operation], self.started.age());
        METRICS.in_flight.iter().for_each(IntGauge::dec);
    }
}

struct Received(&'static str);

impl Carried for Received {
    fn count(&mut self, bytes: usize) {
        METRICS.request_bytes.add([self.0], bytes as u64);
    }
}

/// Returns the `operation` metric label of a request. The path is not validated, so a request with a malformed digest
/// still counts under the intended operation.
pub(super) fn operation(method: &Method, path: &str) -> &'static str {
    let path = path.trim_end_matches('/');
    match path {
        "/v2" => return "base",
        "/v2/token" => return "token",
        "/v2/_catalog" => return "catalog",
        "/healthz" | "/readyz" | "/metrics" => return PROBE,
        "/api/v1/events" => return "events",
        _ if path.starts_with("/v2/") => {}
        _ if path.starts_with("/api/") => return "api",
        _ if matches!(path, "" | "/ui") || path.starts_with("/ui/") => return "ui",
        _ => return "other",
    }
    let mut segments = path.rsplit('/');
    let (last, before) = (segments.next(), segments.next());
    match (
        before.unwrap_or_default(),
        last.unwrap_or_default(),
        method.as_str(),
    ) {
        ("manifests", _, "GET") => "manifest_get",
        ("manifests", _, "HEAD") => "manifest_head",
        ("manifests", _, "PUT") => "manifest_put",
        ("manifests", _, "DELETE") => "manifest_delete",
        ("blobs", "uploads", "POST") => "upload_start",
        ("blobs", _, "GET") => "blob_get",
        ("blobs", _, "HEAD") => "blob_head",
        ("blobs", _, "DELETE") => "blob_delete",
        ("uploads", _, "GET" | "HEAD") => "upload_status",
        ("uploads", _, "PATCH") => "upload_append",
        ("uploads", _, "PUT") => "upload_finish",
        ("uploads", _, "DELETE") => "upload_cancel",
        ("tags", "list", _) => "tags_list",
        ("referrers", _, _) => "referrers_list",
        _ => "other",
    }
}
