//! Calls that another node makes on behalf of a request carry its id: what they log here belongs to it.

use axum::extract::Request;
use axum::middleware::Next;
use axum::response::Response;
use responses::carried::carry;
use responses::scoped;
use runtime::Age as _;
use runtime::trace::{Span, SpanKind, TraceContext};
use runtime::{REQUEST_ID_HEADER, RequestScope};

use super::guard::OperatorName;

/// Serves a call, within the scope of the request that it names, if it names one.
pub(super) async fn follow(call: Request, next: Next) -> Response {
    let headers = call.headers();
    let header = |name: &str| headers.get(name)?.to_str().ok();
    let (id, parent) = (header(REQUEST_ID_HEADER), TraceContext::of_headers(header));
    let operator = call
        .extensions()
        .get::<OperatorName>()
        .map(|name| name.0.clone());
    if id.is_none() && parent.is_none() && operator.is_none() {
        return next.run(call).await;
    }
    let started = runtime::now();
    let path = call.uri().path().to_owned();
    let mut span = Span::child(
        path.trim_start_matches('/').to_owned(),
        SpanKind::Server,
        parent,
    );
    span.set("rpc.system.name", || "grpc");
    let scope = RequestScope::traced(id, span.context()).by_operator(operator);
    let response = scoped::answer(scope.clone(), next.run(call)).await;
    let elapsed_ms = u64::try_from(started.age().as_millis()).unwrap_or(u64::MAX);
    scope.enter(|| tracing::debug!(path, elapsed_ms, "peer request"));
    // A failure in the middle of a stream is in its trailers, and shows in the caller's span.
    if let Some(status) = tonic::Status::from_header_map(response.headers())
        .filter(|status| status.code() != tonic::Code::Ok)
    {
        span.fail(status.code());
    }
    carry(span, response)
}
