//! A minimal gRPC server for a node that has no node ID yet or is fenced. It answers most requests with the reason why
//! the node is waiting.

use axum::body::Body;
use proto::admin as wire;
use proto::admin::diagnostics_server::{Diagnostics, DiagnosticsServer};
use proto::admin::enrollment_server::{Enrollment, EnrollmentServer};
use rpc::Reply;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::service::{InterceptorLayer, Routes};
use tonic::transport::Server;
use tonic::{Request, Response, Status};
use trust::LiveCredentials;

use super::server::{GrpcListener, GrpcServer};
use crate::config::harmless::Harmless;

/// The state of a node that cannot serve requests: its data directory is either empty or fenced. Each variant holds the
/// reason to report.
#[derive(Clone)]
pub(crate) enum Lobby {
    Empty(watch::Receiver<String>),
    Fenced(String),
}

impl Lobby {
    /// Returns an `Unavailable` status, which makes an enrolling node try its next peer.
    fn not_here(&self) -> Status {
        Status::unavailable(self.waiting().message())
    }

    fn waiting(&self) -> Status {
        match self {
            Lobby::Empty(reason) => Status::unavailable(format!(
                "this node is empty and waits to join: {}",
                *reason.borrow()
            )),
            Lobby::Fenced(reason) => Status::failed_precondition(reason.clone()),
        }
    }
}

pub(crate) async fn serve(
    listener: Box<dyn GrpcListener>,
    credentials: LiveCredentials,
    lobby: Lobby,
    harmless: Harmless,
    stop: CancellationToken,
) {
    let router = Routes::new(EnrollmentServer::new(lobby.clone()))
        .add_service(DiagnosticsServer::new(Reporter(lobby.clone(), harmless)))
        .into_axum_router();
    let router = router.fallback(move || std::future::ready(lobby.waiting().into_http::<Body>()));
    let authenticate = |request: Request<()>| match request.peer_certs() {
        Some(_) => Ok(request),
        None => Err(Status::unavailable(
            "this node has not joined the cluster yet",
        )),
    };
    let server = GrpcServer {
        server: Server::builder(),
        router: router.layer(InterceptorLayer::new(authenticate)),
        credentials,
        stop,
    };
    if let Err(error) = listener.serve(server).await {
        tracing::warn!(%error, "failed to serve gRPC while enrolling");
    }
}

#[tonic::async_trait]
impl Enrollment for Lobby {
    async fn assign_id(&self, _: Request<wire::AssignIdRequest>) -> Reply<wire::AssignIdReply> {
        match self {
            Lobby::Empty(_) => Ok(Response::new(wire::AssignIdReply { node_id: None })),
            Lobby::Fenced(_) => Err(self.not_here()),
        }
    }

    async fn invite(&self, _: Request<wire::InviteRequest>) -> Reply<wire::InviteReply> {
        Err(self.waiting())
    }

    async fn admit(&self, _: Request<wire::AdmitRequest>) -> Reply<wire::AdmitReply> {
        Err(self.not_here())
    }

    async fn identify(&self, _: Request<wire::IdentifyRequest>) -> Reply<wire::Identity> {
        Err(self.waiting())
    }

    async fn get_authority(
        &self,
        _: Request<wire::GetAuthorityRequest>,
    ) -> Reply<wire::AuthorityReply> {
        Err(self.waiting())
    }

    async fn authority(&self, _: Request<wire::AuthorityRequest>) -> Reply<wire::AuthorityReply> {
        Err(self.waiting())
    }
}

/// The diagnostics service of an empty or fenced node, so that a debug bundle can include that node's settings and
/// warnings.
struct Reporter(Lobby, Harmless);

#[tonic::async_trait]
impl Diagnostics for Reporter {
    async fn report(&self, _: Request<wire::DiagnosticsRequest>) -> Reply<wire::DiagnosticsReport> {
        Ok(Response::new(crate::grpc::operator::diagnostics::report(
            &self.1,
            String::new(),
        )))
    }

    async fn list_requests(
        &self,
        _: Request<wire::ListRequestsRequest>,
    ) -> Reply<wire::RequestList> {
        Err(self.0.waiting())
    }

    async fn usage(&self, _: Request<wire::LocalUsageRequest>) -> Reply<wire::LocalUsage> {
        Err(self.0.waiting())
    }
}
