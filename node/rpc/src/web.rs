//! The open calls as gRPC-Web, for the registry's port. The HTTP server checks origin, limits and login first.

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

/// A status travels in the headers, of which proxies take as little as 4 KiB.
const MESSAGE_MAX_CHARS: usize = 700;
const GRPC_WEB: http::HeaderValue = http::HeaderValue::from_static("application/grpc-web+proto");

/// The services behind the calls.
pub struct WebAdapters {
    /// Consensus.
    pub raft: std::sync::Arc<consensus::RaftNode>,
    /// Accounts, permissions, webhooks and the audit log.
    pub admin: admin::Admin,
    /// Repositories and tags.
    pub catalog: admin::catalog::Catalog,
    /// The health verdict.
    pub cluster: admin::cluster::Cluster,
    /// Documents, policies and releases.
    pub governance: admin::Governance,
    /// Tag histories and restores.
    pub gc: GcFront,
}

/// The calls that `clusterctl` makes with a login.
pub struct WebCalls(Routes);

impl WebCalls {
    /// Mounts them.
    pub fn new(adapters: WebAdapters) -> WebCalls {
        let routes = Routes::new(access::service(adapters.admin.clone(), adapters.raft))
            .add_service(health::service(adapters.cluster))
            .add_service(audit::service(adapters.admin.clone()))
            .add_service(events::service(adapters.admin))
            .add_service(crate::sites::service(adapters.governance.clone()))
            .add_service(policies::service(adapters.governance))
            .add_service(servers::gc(
                adapters.gc.with_catalog(adapters.catalog.clone()),
            ))
            .add_service(content::service(adapters.catalog));
        WebCalls(plans::around(routes).prepare())
    }

    /// The response to a request under [`proto::GRPC_WEB_PREFIX`], and why access was refused, if it was.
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
            Err(status) => Status::new(
                status.code(),
                String::from_iter(status.message().chars().take(MESSAGE_MAX_CHARS)),
            ),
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
        // As HTTP/1.1, so that the layer refuses other types; and with no extension of the connection.
        let mut request = http::Request::builder()
            .method(&parts.method)
            .uri(path)
            .extension(Caller {
                principal,
                review: Review::default(),
            });
        if let Some(content_type) = parts.headers.get(http::header::CONTENT_TYPE) {
            // Envoy's gRPC-Web filter renames the type. The frames of a request are the same in both protocols.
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
