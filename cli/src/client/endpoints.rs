//! Connects to the first reachable node, or to a specific member, either directly or relayed through another node.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::{Either, select};
use futures::stream::FuturesUnordered;
use proto::SILENT_EDGE_CONNECT_TIMEOUT;
use proto::admin::admin_client::AdminClient;
use proto::admin::{StatusReply, StatusRequest};
use tokio::time::{Instant, timeout};
use tonic::transport::{Channel, Endpoint};
use tower::ServiceExt as _;
use trust::{ANY_NODE, Cause, Credentials, Dialer};

use super::server::Server;
use super::{CommandError, Connection, STATUS_TIME, request_until, status};
use crate::invocation::Invocation;
use crate::review::Review;

/// The timeout for connecting to one node. A busy node may drop the first TCP connection attempts, which the kernel
/// repeats after one and three seconds.
const CONNECT_TIME: Duration = Duration::from_secs(5);
/// How long to wait for a direct connection to a member before also trying a relayed one.
const RELAY_DELAY: Duration = Duration::from_secs(1);
/// The oldest major and minor version of a node that clusterctl accepts. It is that of the last release.
const OLDEST_VERSION: [u32; 2] = [0, 6];
/// The timeout for asking a node for its version and whether it is stalled. A node that does not respond in time is used
/// anyway.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// The interval between HTTP/2 keep-alive pings during a request. They detect a node that lost power without closing
/// the connection.
const ALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// The HTTP/2 connection window. It is large so that streams that are not being read yet cannot use it up and block the
/// stream that is being read.
const CONNECTION_WINDOW_BYTES: u32 = 32 << 20;

#[derive(Clone, Debug)]
enum Identity {
    Operator(Box<(Credentials, Dialer)>),
    /// A user's login. With a login, clusterctl can connect only to the registry's URL, not to the gRPC address of a
    /// node.
    Login(Server),
}

impl Identity {
    fn operator(credentials: Credentials) -> Identity {
        let dialer = Dialer::new(&credentials);
        Identity::Operator(Box::new((credentials, dialer)))
    }
}

/// The addresses of the nodes to connect to, and the credentials to authenticate with.
#[derive(Clone, Debug)]
pub(crate) struct Endpoints {
    pub(super) addresses: Vec<String>,
    /// The index of the address to try first. It points to the node that last accepted a connection, until `pass_over`
    /// advances it.
    first: Arc<AtomicUsize>,
    /// True once the check for old or stalled nodes has run. The check runs only before the command's first request.
    is_probed: Arc<AtomicBool>,
    identity: Identity,
    /// The name that a node's TLS certificate must contain.
    name: String,
    invocation: Invocation,
    /// Set when connecting to a specific member: the member's ID, and the nodes that can relay requests if its own
    /// address is unreachable.
    relay: Option<(u64, Box<Endpoints>)>,
    /// True if the target member is an edge node that the leader cannot reach.
    is_silent_edge: bool,
}

async fn probe(channel: &Channel) -> Option<StatusReply> {
    let request = request_until(StatusRequest {}, Instant::now() + PROBE_TIMEOUT);
    let status = AdminClient::new(channel.clone()).status(request).await;
    status.ok().map(tonic::Response::into_inner)
}

/// Returns the reason to skip this node: it lags, or it has no quorum.
fn reason_to_skip(status: &StatusReply) -> Option<String> {
    if status.is_lagging {
        Some(format!("node {} lags", status.node_id))
    } else {
        (!status.has_quorum()).then(|| format!("node {} has no quorum", status.node_id))
    }
}

/// Refuses a node older than [`OLDEST_VERSION`], which would silently ignore the options that it does not know.
fn require_supported(status: &StatusReply) -> Result<(), CommandError> {
    let numbers = status
        .version
        .split('.')
        .map_while(|part| part.parse::<u32>().ok());
    if numbers.ge(OLDEST_VERSION) {
        return Ok(());
    }
    let [major, minor] = OLDEST_VERSION;
    Err(CommandError::Refused(format!(
        "node {} runs version {}, and this clusterctl needs {major}.{minor}.0 or later, so nothing was changed; upgrade \
         the node, or use the clusterctl of its version",
        status.node_id, status.version
    )))
}

impl Endpoints {
    /// Creates endpoints that connect to `addresses` (each `host:port`) with an operator's credentials.
    pub(crate) fn new(
        addresses: Vec<String>,
        credentials: Credentials,
        invocation: Invocation,
    ) -> Endpoints {
        Endpoints::with_identity(addresses, Identity::operator(credentials), invocation)
    }

    /// Creates endpoints that connect to the registry's HTTP port with a user's login.
    pub(crate) fn of_server(server: Server, invocation: Invocation) -> Endpoints {
        Endpoints::with_identity(Vec::new(), Identity::Login(server), invocation)
    }

    fn with_identity(
        addresses: Vec<String>,
        identity: Identity,
        invocation: Invocation,
    ) -> Endpoints {
        Endpoints {
            addresses,
            first: Arc::default(),
            is_probed: Arc::default(),
            name: ANY_NODE.to_owned(),
            identity,
            invocation,
            relay: None,
            is_silent_edge: false,
        }
    }

    /// Returns the node addresses in the order in which they were given.
    pub(crate) fn addresses(&self) -> &[String] {
        &self.addresses
    }

    /// Returns a command line for the user to copy: `clusterctl`, the flags that select this cluster, and then `words`.
    pub(crate) fn command(&self, words: &str) -> String {
        self.invocation.command(words)
    }

    /// Returns the operator's credentials. Fails if the command runs with a user's login.
    pub(crate) fn credentials(&self) -> Result<&Credentials, CommandError> {
        Ok(&self.operator()?.0)
    }

    fn operator(&self) -> Result<&(Credentials, Dialer), CommandError> {
        match &self.identity {
            Identity::Operator(operator) => Ok(operator),
            Identity::Login(_) => Err(CommandError::Denied(proto::OPERATORS_ONLY.to_owned())),
        }
    }

    /// Returns the server that the user is logged in to, or `None` if the command runs with an operator's credentials.
    pub(crate) fn server(&self) -> Option<&Server> {
        match &self.identity {
            Identity::Operator(_) => None,
            Identity::Login(server) => Some(server),
        }
    }

    /// Returns the host of the server that the user is logged in to. Returns an empty string if the command uses an
    /// operator's credentials instead of a login.
    pub(crate) fn registry_host(&self) -> &str {
        let origin = self
            .server()
            .and_then(|server| server.origin.split_once("://"));
        origin.map_or("", |(_, host)| host)
    }

    /// Returns the command-line options that control how a change's plan is reviewed, such as `--dry-run`.
    pub(crate) fn review(&self) -> &Review {
        &self.invocation.review
    }

    /// Connects to the server that the user is logged in to or, for an operator, to a node through
    /// [`Endpoints::channel`].
    pub(crate) async fn connection(&self) -> Result<Connection, CommandError> {
        match self.server() {
            Some(server) => Ok(server.connection(self.relay.as_ref().map(|(id, _)| *id))),
            None => Ok(Connection::new(self.channel().await?.map_err(Into::into))),
        }
    }

    /// Returns endpoints that connect only to `address`, with the same credentials.
    pub(crate) fn at(&self, address: &str) -> Endpoints {
        let mut one = self.clone();
        one.addresses = vec![address.to_owned()];
        one.first = Arc::default();
        one.is_probed = Arc::default();
        one.invocation.has_default_endpoints = false;
        one.relay = None;
        one.is_silent_edge = false;
        one
    }

    /// Returns endpoints that connect only to `member`, and reject any other node that has taken over its address. The
    /// timeout is short if the member is an edge node that is known to be unreachable.
    pub(crate) fn of(&self, member: &proto::admin::Member) -> Endpoints {
        Endpoints {
            is_silent_edge: member.is_silent_edge,
            ..self.of_node(member.id, &member.grpc_address)
        }
    }

    /// Returns endpoints that connect only to node `id`. Unlike [`Endpoints::of`], this always uses the normal
    /// timeouts.
    pub(crate) fn of_node(&self, id: u64, address: &str) -> Endpoints {
        let through = self.relay.as_ref().map_or(self, |(_, through)| through);
        Endpoints {
            name: trust::Bearer::Node(id).name(),
            relay: Some((id, Box::new(through.clone()))),
            ..self.at(address)
        }
    }

    /// Returns these endpoints with the addresses of the other members appended, except for unreachable edge nodes.
    /// With a login, returns the endpoints unchanged.
    pub(crate) async fn with_members(&self) -> Result<Endpoints, CommandError> {
        let mut all = self.clone();
        if self.server().is_some() {
            return Ok(all);
        }
        let members = status(self)
            .await?
            .members
            .into_iter()
            .filter(|member| !member.is_silent_edge)
            .map(|member| member.grpc_address);
        all.addresses
            .extend(members.filter(|address| !self.addresses.contains(address)));
        Ok(all)
    }

    /// Returns endpoints for the same nodes with different credentials.
    pub(crate) fn with(&self, credentials: &Credentials) -> Endpoints {
        let mut others = self.clone();
        others.identity = Identity::operator(credentials.clone());
        others.relay = others
            .relay
            .map(|(id, through)| (id, Box::new(through.with(credentials))));
        others
    }

    /// Makes the next connection attempt start at the next address in the list. This is needed because a node that
    /// accepts connections may still be partitioned or hung.
    pub(crate) fn pass_over(&self) {
        self.first.fetch_add(1, Ordering::Relaxed);
    }

    /// Connects to the first reachable node. A specific member is tried both directly and through a relay.
    pub(crate) async fn channel(&self) -> Result<Channel, CommandError> {
        self.operator()?;
        let mut direct = Box::pin(self.connect_past_stalled());
        let Some((id, through)) = &self.relay else {
            return direct.await;
        };
        if self.is_silent_edge {
            let absent = format!("node {id} is an absent edge");
            return match timeout(SILENT_EDGE_CONNECT_TIMEOUT, direct).await {
                Ok(Err(CommandError::Unreachable(why))) => {
                    Err(CommandError::Unreachable(format!("{absent} ({why})")))
                }
                Ok(connected) => connected,
                Err(_) => Err(CommandError::Unreachable(absent)),
            };
        }
        let relayed = Box::pin(through.relayed(*id));
        let (direct, relayed) = match timeout(RELAY_DELAY, &mut direct).await {
            Ok(Ok(channel)) => return Ok(channel),
            Ok(Err(error)) => (error, relayed.await),
            Err(_) => match select(direct, relayed).await {
                Either::Left((Ok(channel), _)) | Either::Right((Ok(channel), _)) => {
                    return Ok(channel);
                }
                Either::Left((Err(error), relayed)) => (error, relayed.await),
                Either::Right((relayed, direct)) => match direct.await {
                    Ok(channel) => return Ok(channel),
                    Err(error) => (error, relayed),
                },
            },
        };
        // If the relay refused the request, its error explains what is wrong with the member. Otherwise the error of
        // the direct connection is more useful.
        relayed.map_err(|error| {
            if matches!(error, CommandError::Refused(_)) {
                error
            } else {
                direct
            }
        })
    }

    /// Connects to a node. The first call skips nodes that have no quorum or have stalled in applying the Raft log.
    /// Such a node accepts connections, but fails every request that needs up-to-date state. If every reachable node
    /// has one of these problems, the first reachable node is used.
    async fn connect_past_stalled(&self) -> Result<Channel, CommandError> {
        let first_channel = self.connect(None).await?;
        if self.relay.is_some() || self.is_probed.load(Ordering::Relaxed) {
            return Ok(first_channel);
        }
        let status = probe(&first_channel).await;
        status.iter().try_for_each(require_supported)?;
        self.is_probed.store(true, Ordering::Relaxed);
        let Some(skipped) = status.as_ref().and_then(reason_to_skip) else {
            return Ok(first_channel);
        };
        let (first, count) = (self.first.load(Ordering::Relaxed), self.addresses.len());
        // Try the other addresses concurrently, so that several dead machines cost only one timeout.
        let others = (1..count)
            .map(|offset| (first + offset) % count)
            .map(|number| async move {
                let endpoint = self.endpoint(&self.addresses[number], None).ok()?;
                let channel = endpoint.connect().await.ok()?;
                let status = probe(&channel).await?;
                (reason_to_skip(&status).is_none() && require_supported(&status).is_ok())
                    .then_some((number, channel))
            });
        let mut others = FuturesUnordered::from_iter(others);
        while let Some(tried) = others.next().await {
            if let Some((number, channel)) = tried {
                eprintln!("clusterctl: {skipped}; trying the next endpoint");
                self.first.store(number, Ordering::Relaxed);
                return Ok(channel);
            }
        }
        Ok(first_channel)
    }

    async fn relayed(&self, id: u64) -> Result<Channel, CommandError> {
        let channel = self.connect(Some(id)).await?;
        let request = request_until(StatusRequest {}, Instant::now() + STATUS_TIME);
        // Send a request to check that the relay can reach the member.
        AdminClient::new(channel.clone()).status(request).await?;
        Ok(channel)
    }

    async fn connect(&self, relay_to: Option<u64>) -> Result<Channel, CommandError> {
        let mut failures = Vec::new();
        let in_turn = self.addresses.iter().enumerate().cycle();
        let in_turn = in_turn.skip(self.first.load(Ordering::Relaxed));
        for (number, address) in in_turn.take(self.addresses.len()) {
            match self.endpoint(address, relay_to)?.connect().await {
                Ok(channel) => {
                    self.first.store(number, Ordering::Relaxed);
                    return Ok(channel);
                }
                Err(error) => failures.push(format!("{address}: {}", self.reason(address, &error))),
            }
        }
        if self.invocation.has_default_endpoints {
            failures.push("set node addresses with --endpoints or CLUSTERCTL_ENDPOINTS".to_owned());
        }
        Err(CommandError::Unreachable(failures.join("; ")))
    }

    fn reason(&self, address: &str, error: &tonic::transport::Error) -> String {
        let reason = trust::no_connection(error);
        let port = address.rsplit(':').next().unwrap_or_default();
        match (Cause::of(error), &self.invocation.secret_file) {
            (Some(cause), _)
                if (cause == Cause::NotTls || cause.is_untrusted())
                    && matches!(port, "5000" | "443") =>
            {
                format!(
                    "{port} is the registry's port; use the gRPC port, which is 5100 by default"
                )
            }
            (Some(Cause::NotTls), _) => format!("{reason}; use the gRPC port, not the registry's"),
            (Some(Cause::UnknownIssuer | Cause::SelfSigned), Some(file)) => format!(
                "the peer belongs to another cluster, or has a different secret than {}, or this is not its gRPC port",
                file.display()
            ),
            _ => reason,
        }
    }

    fn endpoint(&self, address: &str, relay_to: Option<u64>) -> Result<Endpoint, CommandError> {
        let mut endpoint = self
            .operator()?
            .1
            .endpoint(address, &self.name)
            .map_err(|error| {
                CommandError::Usage(format!("{address:?} is not host:port ({error})"))
            })?
            .connect_timeout(CONNECT_TIME)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .http2_keep_alive_interval(ALIVE_INTERVAL);
        if let Some(origin) = relay_to.and_then(|id| trust::relay_origin(id).parse().ok()) {
            endpoint = endpoint.origin(origin);
        }
        Ok(endpoint)
    }
}
