//! Who may call what. Nothing is answered that is not listed here (security.md, S-25 and S-33).

use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use consensus::{Admission, RaftNode};
use metadata::ids::NodeId;
use metadata::{log, query};
use tokio::sync::Semaphore;
use tonic::Status;
use tonic::transport::CertificateDer;
use tonic::transport::server::{TcpConnectInfo, TlsConnectInfo};
use trust::{Bearer, LiveCredentials};

/// Knows who was removed, and whose certificates still count.
#[derive(Clone)]
pub(super) struct Guard {
    raft: Arc<RaftNode>,
    credentials: LiveCredentials,
    /// Calls of those without a certificate that may be under way at once.
    strangers: Arc<Semaphore>,
}

/// A call of a stranger waits for its body in some kilobytes of memory, and one connection may have thousands.
const STRANGERS_MAX: usize = 64;

/// Who may call a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Allowed {
    /// A token proves what a certificate would.
    Anyone,
    /// Any node, a removed one included: it must be told that it was removed.
    AnyNode,
    /// Nodes that were not removed.
    Nodes,
    /// The same, and operators.
    Operators,
}

fn allowed(path: &str) -> Option<Allowed> {
    Some(match path.trim_start_matches('/').split_once('/')? {
        // What a removed node asks of the cluster is not done: its own state may not say yet that it was removed.
        ("argosy.raft.v1.Raft", "Forward" | "ReadIndex" | "Standing" | "StandingStream") => {
            Allowed::Nodes
        }
        ("argosy.raft.v1.Raft", _) => Allowed::AnyNode,
        // A backup reads blobs where they are.
        ("argosy.blob.v1.BlobService", "FetchBlob") => Allowed::Operators,
        ("argosy.join.v1.Join", _) => Allowed::Anyone,
        (
            "argosy.blob.v1.BlobService" | "argosy.mirror.v1.Mirror" | "argosy.stripe.v1.Stripes",
            _,
        ) => Allowed::Nodes,
        (name, _) if name.starts_with("argosy.admin.v1.") => Allowed::Operators,
        _ => return None,
    })
}

pub(super) fn is_for_operators(path: &str) -> bool {
    allowed(path) == Some(Allowed::Operators)
}

impl Guard {
    pub(super) fn new(raft: Arc<RaftNode>, credentials: LiveCredentials) -> Guard {
        Guard {
            raft,
            credentials,
            strangers: Arc::new(Semaphore::new(STRANGERS_MAX)),
        }
    }

    /// Who calls, by the certificate that was good when the connection began. A secret may have been replaced since because
    /// somebody had it who should not.
    fn bearer(&self, connection: Option<&Connection>) -> Result<Option<Bearer>, Status> {
        let chain = connection.and_then(Connection::peer_certs);
        let Some((chain, own)) = chain
            .as_ref()
            .and_then(|chain| Some((chain, chain.first()?)))
        else {
            return Ok(None);
        };
        self.check_trusted(chain)?;
        Bearer::of_certificate(own)
            .map(Some)
            .map_err(|error| Status::permission_denied(error.to_string()))
    }

    fn check_trusted(&self, chain: &[CertificateDer<'static>]) -> Result<(), Status> {
        if self.credentials.trusts(chain) {
            return Ok(());
        }
        Err(Status::unauthenticated(
            "the client certificate has expired, or its CA is no longer trusted",
        ))
    }

    fn admit(&self, call: &Request) -> Result<Option<Bearer>, Status> {
        let (path, bearer) = (call.uri().path(), self.bearer(call.extensions().get())?);
        let agent = call.headers().get(http::header::USER_AGENT);
        let other = agent.and_then(|agent| self.credentials.other_cluster(agent.to_str().ok()?));
        // Raft has a check of its own, and `Identify` is how a node learns of another cluster.
        let is_exempt =
            path.starts_with("/argosy.raft.") || path == "/argosy.admin.v1.Enrollment/Identify";
        if bearer.is_some() && other.is_some() && !is_exempt {
            return Err(Status::failed_precondition(
                "this node belongs to another cluster",
            ));
        }
        self.check(path, bearer).map(|()| bearer)
    }

    /// Repeats the checks of `call`, for a service that keeps it open.
    fn admission(self, call: &Request, bearer: Bearer) -> Admission {
        let chain = call.extensions().get().and_then(Connection::peer_certs);
        let (uri, chain) = (call.uri().clone(), chain.unwrap_or_default());
        Admission(Arc::new(move || {
            self.check_trusted(&chain)?;
            self.check(uri.path(), Some(bearer))
        }))
    }

    fn check(&self, path: &str, bearer: Option<Bearer>) -> Result<(), Status> {
        let allowed = allowed(path).ok_or_else(|| Status::unimplemented("no such service"))?;
        match (allowed, bearer) {
            (Allowed::Anyone, _) => Ok(()),
            (_, None) => Err(Status::unauthenticated(
                "a client certificate of this cluster is required",
            )),
            (Allowed::AnyNode, Some(Bearer::Node(_)))
            | (Allowed::Operators, Some(Bearer::Operator)) => Ok(()),
            (Allowed::Nodes | Allowed::Operators, Some(Bearer::Node(node))) => {
                self.check_not_removed(NodeId(node))
            }
            (Allowed::AnyNode | Allowed::Nodes, Some(Bearer::Operator)) => {
                Err(Status::permission_denied(
                    "this call requires a node certificate, not an operator certificate",
                ))
            }
        }
    }

    fn check_not_removed(&self, node: NodeId) -> Result<(), Status> {
        match log::read(self.raft.as_ref(), |view| query::is_removed(view, node)) {
            Ok(false) => Ok(()),
            Ok(true) => Err(Status::permission_denied(format!(
                "node {node} was removed from the cluster"
            ))),
            Err(error) => Err(Status::internal(error.to_string())),
        }
    }
}

/// Lets a call pass with what is known of its caller, or refuses it.
pub(super) async fn admit(State(guard): State<Guard>, mut call: Request, next: Next) -> Response {
    match guard.admit(&call) {
        Ok(Some(bearer)) => {
            call.extensions_mut().insert(bearer);
            if let Some(operator) = OperatorName::of(&call, bearer) {
                call.extensions_mut().insert(operator);
            }
            let admission = guard.admission(&call, bearer);
            call.extensions_mut().insert(admission);
            next.run(call).await
        }
        Ok(None) => match guard.strangers.try_acquire() {
            Ok(_place) => next.run(call).await,
            Err(_) => Status::unavailable("too many concurrent join requests").into_http::<Body>(),
        },
        Err(refused) => {
            let path = call.uri().path();
            // The caller is told, and one who is not of the cluster must not fill this log.
            tracing::debug!(path, caller = %address(&call), reason = refused.message(), "gRPC request refused");
            refused.into_http::<Body>()
        }
    }
}

/// The name in the certificate of the operator on whose behalf a call runs.
#[derive(Clone)]
pub(super) struct OperatorName(pub(super) Arc<str>);

impl OperatorName {
    fn of(call: &Request, bearer: Bearer) -> Option<OperatorName> {
        Some(OperatorName(match bearer {
            Bearer::Node(_) => call
                .headers()
                .get(rpc::OPERATOR_HEADER)?
                .to_str()
                .ok()?
                .into(),
            Bearer::Operator => Bearer::operator_of(
                call.extensions()
                    .get()
                    .and_then(Connection::peer_certs)?
                    .first()?,
            )?
            .into(),
        }))
    }
}

type Connection = TlsConnectInfo<TcpConnectInfo>;

fn address(call: &Request) -> String {
    let connection = call.extensions().get::<Connection>();
    let address = connection.and_then(|connection| connection.get_ref().remote_addr());
    address.map_or_else(|| "unknown".into(), |address| address.to_string())
}
