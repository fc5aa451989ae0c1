//! Serves the methods that are open to logged-in users as gRPC-Web, on the registry's HTTP port. The HTTP server has
//! already checked the request's origin, limits and credentials.

use admin::{Principal, Review};
use bytes::Bytes;
use http::request::Parts;
use http_body_util::Full;
use proto::servers;
use tonic::body::Body;
use tonic::service::Routes;
use tonic::{Code, Status};
use tonic_web::GrpcWebLayer;
use tower::{Layer as _, ServiceExt as _};

use crate::caller::Caller;
use crate::{GcFront, access, audit, calls, content, events, health, plans, policies};

/// The maximum length of an error message. The gRPC status is sent in HTTP headers, which some proxies limit to 4 KiB.
const MESSAGE_MAX_CHARS: usize = 700;
const GRPC_WEB: http::HeaderValue = http::HeaderValue::from_static("application/grpc-web+proto");

/// The services that the gRPC-Web methods delegate to.
pub struct WebAdapters {
    /// This node's Raft instance.
    pub raft: std::sync::Arc<consensus::RaftNode>,
    /// The service for accounts, permissions, webhooks and the audit log.
    pub admin: admin::Admin,
    /// The service for repositories and tags.
    pub catalog: admin::catalog::Catalog,
    /// The service that reports the cluster's health.
    pub cluster: admin::cluster::Cluster,
    /// The service for resource documents, policies and releases.
    pub governance: admin::Governance,
    /// The service for tag histories and for restoring deleted images.
    pub gc: GcFront,
}

/// The gRPC-Web routes that `clusterctl` uses when it is logged in as a user.
pub struct WebCalls(Routes);

impl WebCalls {
    /// Builds the routes for the given services.
    pub fn new(adapters: WebAdapters) -> WebCalls {
        let routes = Routes::new(access::service(adapters.admin.clone(), adapters.raft))
            .add_service(health::service(adapters.cluster))
            .add_service(audit::service(adapters.admin.clone()))
            .add_service(events::service(adapters.admin))
            .add_service(crate::sites::service(adapters.governance.clone()))
            .add_service(policies::service(adapters.governance))
            .add_service(servers::gc(adapters.gc))
            .add_service(content::service(adapters.catalog));
        WebCalls(plans::around(routes).prepare())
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
        calls::admit(
            &principal,
            path.strip_prefix(&proto::admin_path(""))
                .unwrap_or_default(),
        )?;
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
        let Ok(response) = GrpcWebLayer::new()
            .layer(self.0.clone())
            .oneshot(request)
            .await;
        Status::from_header_map(response.headers())
            .filter(|status| status.code() != Code::Ok)
            .map_or(Ok(response), Err)
    }
}
