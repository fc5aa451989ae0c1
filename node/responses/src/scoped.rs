//! Answering within the scope of a request, for the HTTP and the gRPC server.

use axum::response::Response;
use runtime::RequestScope;

use crate::carried::carry;

/// Runs `handler`, and later the body of its answer, as part of the request.
pub async fn answer(scope: RequestScope, handler: impl Future<Output = Response>) -> Response {
    let response = scope.clone().run(handler).await;
    carry(scope, response)
}
