//! Middleware that lets other nodes split the body of one gRPC call across several connections (striping).

use axum::body::Body;
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use striping::StripeServer;
use tonic::body::Body as GrpcBody;
use trust::Bearer;

pub(super) async fn attach(
    State(stripes): State<StripeServer>,
    call: Request,
    next: Next,
) -> Response {
    if !StripeServer::concerns(&call) || !matches!(call.extensions().get(), Some(Bearer::Node(_))) {
        return next.run(call).await;
    }
    let serve =
        |call: Request<GrpcBody>| async { next.run(call.map(Body::new)).await.map(GrpcBody::new) };
    stripes
        .wrap(call.map(GrpcBody::new), serve)
        .await
        .map(Body::new)
}
