//! Serves the methods that are open to logged-in users as gRPC-Web, on the registry's HTTP port. The HTTP server has
//! already checked the request's origin, limits and credentials.

use std::convert::Infallible;

use admin::{Principal, Review};
use bytes::Bytes;
use http::request::Parts;
use http_body_util::Full;
use proto::servers::Outcome;
use tonic::body::Body;
use tonic::{Code, Status};
use tonic_web::GrpcWebLayer;
use tower::{Layer as _, ServiceExt as _};

use crate::caller::Caller;
use crate::calls::{self, Calls};
use crate::{Members, relay};

/// The maximum length of an error message. The gRPC status is sent in HTTP headers, which some proxies limit to 4 KiB.
const MESSAGE_MAX_CHARS: usize = 700;
const GRPC_WEB: http::HeaderValue = http::HeaderValue::from_static("application/grpc-web+proto");

/// Serves the calls that `clusterctl` makes when it is logged in as a user.
#[derive(Clone)]
pub struct WebCalls {
    calls: Calls,
    members: Members,
}

impl WebCalls {
    /// Creates the server. It relays calls to other nodes through `members`.
    pub fn new(calls: Calls, members: Members) -> WebCalls {
        WebCalls { calls, members }
    }

    /// Handles a request under [`proto::GRPC_WEB_PREFIX`]. Returns the response and, if access was denied, the reason.
    pub async fn serve(
        &self,
        parts: &Parts,
        body: Bytes,
        principal: Principal,
    ) -> (http::Response<Body>, Option<String>) {
        let status = match self.call(parts, body, principal).await {
            Ok(response) => return (response, None),
            Err(status) if status.code() == Code::Internal => {
                tracing::error!(error = status.message(), "failed to serve a call");
                Status::internal("an internal error occurred")
            }
            Err(status) => {
                let message = status.message().chars().take(MESSAGE_MAX_CHARS);
                let mut shortened = Status::new(status.code(), String::from_iter(message));
                if let Some(code) = status.metadata().get(proto::error_code::KEY) {
                    shortened
                        .metadata_mut()
                        .insert(proto::error_code::KEY, code.clone());
                }
                shortened
            }
        };
        let refusal = matches!(
            status.code(),
            Code::PermissionDenied | Code::Unauthenticated
        )
        .then(|| status.message().to_owned());
        let mut response = status.into_http();
        response
            .headers_mut()
            .insert(http::header::CONTENT_TYPE, GRPC_WEB);
        (response, refusal)
    }

    async fn call(
        &self,
        parts: &Parts,
        body: Bytes,
        principal: Principal,
    ) -> Result<http::Response<Body>, Status> {
        let path = parts
            .uri
            .path()
            .strip_prefix(proto::GRPC_WEB_PREFIX)
            .unwrap_or_default();
        let call = path.strip_prefix(&proto::admin_path(""));
        let (server, call) = (self.clone(), call.unwrap_or_default().to_owned());
        let target = relay::target(&parts.headers)?;
        let handler = move |request| -> Outcome {
            let (server, call) = (server.clone(), call.clone());
            Box::pin(async move {
                match target {
                    Some(node) => relay::send(&server.members, node, &call, request).await,
                    None => server.calls.run(&call, request).await,
                }
            })
        };
        let service = tower::service_fn(move |request| {
            let response = calls::unary(Box::new(handler.clone()), request);
            async { Ok::<_, Infallible>(response.await) }
        });
        // Build a new HTTP/1.1 request, so that `GrpcWebLayer` rejects other content types instead of passing them
        // through. The new request also has none of the connection's extensions.
        let mut request = http::Request::builder()
            .method(&parts.method)
            .uri(path)
            .extension(Caller {
                principal,
                review: Review::new(admin::ReviewOptions::default()),
            });
        if let Some(content_type) = parts.headers.get(http::header::CONTENT_TYPE) {
            // Envoy's gRPC-Web filter changes the content type to plain gRPC, so change it back. The request framing is
            // the same in both protocols.
            let content_type = match content_type.as_bytes() {
                b"application/grpc" | b"application/grpc+proto" => GRPC_WEB,
                _ => content_type.clone(),
            };
            request = request.header(http::header::CONTENT_TYPE, content_type);
        }
        let request = request
            .body(Full::new(body))
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        let Ok(response) = GrpcWebLayer::new().layer(service).oneshot(request).await;
        Status::from_header_map(response.headers())
            .filter(|status| status.code() != Code::Ok)
            .map_or(Ok(response), Err)
    }
}
