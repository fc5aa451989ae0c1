//! Sends gRPC requests to other cluster members: to a single member, to the leader, or to several members in parallel.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use consensus::RaftNode;
use metadata::ids::NodeId;
use metadata::{edges, log};
use proto::SILENT_EDGE_CONNECT_TIMEOUT;
use runtime::RequestScope;
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};
use trust::{Bearer, Dialer};

/// The header that carries the operator's name in a forwarded request. It is trusted only if the sender is a cluster
/// node.
pub const OPERATOR_HEADER: &str = "argosy-operator";
const FORWARDED_HEADER: &str = "argosy-passed-on";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The HTTP/2 keep-alive interval. It detects a dead leader during long requests, such as a membership change that
/// takes minutes.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);

/// Returns true if another node forwarded the request. Such a request must not be forwarded again.
pub fn was_forwarded<T>(request: &Request<T>) -> bool {
    request.metadata().contains_key(FORWARDED_HEADER)
}

/// Converts a failure to connect to `node` into a gRPC status. The original error is kept as the source, for
/// [`refusal`] to inspect.
pub fn unreachable(node: NodeId, error: tonic::transport::Error) -> Status {
    let reason = trust::no_connection(&error);
    let mut status = Status::unavailable(format!("node {node} is unreachable: {reason}"));
    status.set_source(Arc::new(error));
    status
}

/// If `status` shows that a reachable member refused the call, returns the reason. The reason is either a certificate
/// problem or a failed precondition. Returns `None` for any other error.
pub fn refusal(status: &Status) -> Option<String> {
    match std::error::Error::source(status) {
        Some(source) => trust::refused_certificate(source),
        None => (status.code() == Code::FailedPrecondition).then(|| status.message().to_owned()),
    }
}

/// A client for sending requests from this node to the other cluster members.
#[derive(Clone)]
pub struct Members {
    pub(crate) raft: Arc<RaftNode>,
    dialer: Dialer,
}

impl Members {
    /// Creates the client. Member addresses are looked up in `raft` for each call.
    pub fn new(raft: Arc<RaftNode>, dialer: Dialer) -> Members {
        Members { raft, dialer }
    }

    /// Opens a new connection to a member.
    pub async fn connect(&self, node: NodeId) -> Result<Channel, Status> {
        self.connect_within(node, CONNECT_TIMEOUT).await
    }

    async fn connect_within(&self, node: NodeId, timeout: Duration) -> Result<Channel, Status> {
        let address = self
            .raft
            .address_of(node)
            .ok_or_else(|| Status::unavailable(format!("the address of node {node} is unknown")))?;
        let unreachable = |error| unreachable(node, error);
        let endpoint = self
            .dialer
            .endpoint(&address, Bearer::Node(node.0).name())
            .map_err(unreachable)?
            .connect_timeout(timeout)
            .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL);
        self.dialer.connect(endpoint).await.map_err(unreachable)
    }

    /// Returns a connection to the leader, and a request that forwards `message` on behalf of the operator. If `leader`
    /// is `None`, uses the leader known to this node.
    pub async fn forward<T>(
        &self,
        leader: Option<NodeId>,
        message: T,
        timeout: Duration,
    ) -> Result<(Channel, Request<T>), Status> {
        let leader = leader.or_else(|| self.raft.leader());
        let leader = leader.ok_or_else(|| Status::unavailable("no leader is known"))?;
        let mut request = Request::new(message);
        request.set_timeout(timeout);
        let headers = request.metadata_mut();
        headers.insert(FORWARDED_HEADER, MetadataValue::from_static("1"));
        if let Some(name) = RequestScope::current_operator().and_then(|name| name.parse().ok()) {
            headers.insert(OPERATOR_HEADER, name);
        }
        Ok((self.connect(leader).await?, request))
    }

    /// Returns the IDs of all members except this node.
    pub fn others(&self) -> Vec<NodeId> {
        let status = self.raft.status();
        let members = status.members.iter().map(|member| member.node);
        members.filter(|node| *node != status.node).collect()
    }

    /// Returns the edge nodes that the leader has recorded as not responding.
    fn silent_edges(&self) -> BTreeSet<NodeId> {
        log::read(&*self.raft, edges::silent).unwrap_or_default()
    }

    /// Returns one future for each node in `nodes`, which runs `call` on that node. Await them with `join_all` or
    /// `try_join_all`.
    ///
    /// `timeout` includes the time to connect. Edge nodes that are known to be unresponsive get a much shorter connect
    /// timeout.
    pub fn fan_out<'a, T, F: Future<Output = Result<Response<T>, Status>> + 'a>(
        &'a self,
        nodes: Vec<NodeId>,
        timeout: Duration,
        call: impl Fn(Channel) -> F + Copy + 'a,
    ) -> impl Iterator<Item = impl Future<Output = (NodeId, Result<T, Status>)>> {
        let silent = self.silent_edges();
        let timed_out = |_| Err(Status::deadline_exceeded("timed out"));
        nodes.into_iter().map(move |node| {
            let limit = if silent.contains(&node) {
                SILENT_EDGE_CONNECT_TIMEOUT
            } else {
                timeout
            };
            async move {
                let reply = async {
                    let channel = tokio::time::timeout(limit, self.connect_within(node, limit));
                    call(channel.await.unwrap_or_else(timed_out)?).await
                };
                let reply = tokio::time::timeout(timeout, Box::pin(reply)).await;
                let reply = reply.unwrap_or_else(|_| Err(Status::deadline_exceeded("timed out")));
                (node, reply.map(Response::into_inner))
            }
        })
    }
}
