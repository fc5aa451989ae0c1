//! Runs HTTP and gRPC handlers inside a `RequestScope`, which carries the request's ID.

use axum::response::Response;
use runtime::RequestScope;

use crate::carried::carry;

/// Runs `handler` inside `scope`, and keeps the scope active while the response body is sent.
pub async fn answer(scope: RequestScope, handler: impl Future<Output = Response>) -> Response {
    let response = scope.clone().run(handler).await;
    carry(scope, response)
}
