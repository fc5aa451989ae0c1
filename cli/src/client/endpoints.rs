//! Connections to nodes: to the first that responds, or to one member, directly or through another.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use futures::future::{Either, select};
use proto::SILENT_EDGE_CONNECT_TIMEOUT;
use proto::admin::StatusRequest;
use proto::admin::admin_client::AdminClient;
use tokio::time::{Instant, timeout};
use tonic::transport::{Channel, Endpoint};
use tower::ServiceExt as _;
use trust::{ANY_NODE, Cause, Credentials, Dialer};

use super::server::Server;
use super::{CommandError, Connection, STATUS_TIME, request_until, status};
use crate::invocation::Invocation;
use crate::review::Review;

/// Time to connect to one node. A busy one may miss the first attempts: the system makes others after one and three seconds.
const CONNECT_TIME: Duration = Duration::from_secs(5);
/// How long a member's own address is tried alone.
const RELAY_DELAY: Duration = Duration::from_secs(1);
/// A node that takes longer to say whether it is stalled is used.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// How often a node that owes an answer has to show that it is there: one that lost its power never says that it went.
const ALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// Streams that wait for their turn must leave most of the connection's window to the one that is read.
const CONNECTION_WINDOW_BYTES: u32 = 32 << 20;

#[derive(Clone, Debug)]
enum Identity {
    Operator(Box<(Credentials, Dialer)>),
    /// It reaches one server, and no node by its own address.
    Login(Server),
}

impl Identity {
    fn operator(credentials: Credentials) -> Identity {
        let dialer = Dialer::new(&credentials);
        Identity::Operator(Box::new((credentials, dialer)))
    }
}

/// Where nodes are, and how they are told who asks.
#[derive(Clone, Debug)]
pub(crate) struct Endpoints {
    pub(super) addresses: Vec<String>,
    /// Which one is asked first: the one that answered last, or the one behind it when that did not help.
    first: Arc<AtomicUsize>,
    /// Stalled nodes are looked for once, before the command's first request.
    is_probed: Arc<AtomicBool>,
    identity: Identity,
    /// The name that their certificates must have.
    name: String,
    invocation: Invocation,
    /// For one member: its ID, and the nodes that relay to it if its address is out of reach.
    relay: Option<(u64, Box<Endpoints>)>,
    /// That member is an edge that the leader has lost.
    is_silent_edge: bool,
}

impl Endpoints {
    /// `addresses` are `host:port`.
    pub(crate) fn new(
        addresses: Vec<String>,
        credentials: Credentials,
        invocation: Invocation,
    ) -> Endpoints {
        Endpoints::with_identity(addresses, Identity::operator(credentials), invocation)
    }

    /// The registry's port, with a login.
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

    /// As they were given.
    pub(crate) fn addresses(&self) -> &[String] {
        &self.addresses
    }

    /// A command for the same cluster, to be typed as it is printed.
    pub(crate) fn command(&self, words: &str) -> String {
        self.invocation.command(words)
    }

    /// Who asks.
    pub(crate) fn credentials(&self) -> Result<&Credentials, CommandError> {
        Ok(&self.operator()?.0)
    }

    fn operator(&self) -> Result<&(Credentials, Dialer), CommandError> {
        match &self.identity {
            Identity::Operator(operator) => Ok(operator),
            Identity::Login(_) => Err(CommandError::Denied(proto::OPERATORS_ONLY.to_owned())),
        }
    }

    /// `None` for an operator.
    pub(crate) fn server(&self) -> Option<&Server> {
        match &self.identity {
            Identity::Operator(_) => None,
            Identity::Login(server) => Some(server),
        }
    }

    /// The command line's conditions on a plan.
    pub(crate) fn review(&self) -> &Review {
        &self.invocation.review
    }

    /// [`Endpoints::channel`], or the server of a login.
    pub(crate) async fn connection(&self) -> Result<Connection, CommandError> {
        match self.server() {
            Some(server) => Ok(server.connection()),
            None => Ok(Connection::new(self.channel().await?.map_err(Into::into))),
        }
    }

    /// Whichever node of the same cluster is at `address`.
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

    /// That member only, not a successor at its address. A silent edge is not waited for.
    pub(crate) fn of(&self, member: &proto::admin::Member) -> Endpoints {
        Endpoints {
            is_silent_edge: member.is_silent_edge,
            ..self.of_node(member.id, &member.grpc_address)
        }
    }

    /// [`Endpoints::of`] by ID and address, with the usual timeouts.
    pub(crate) fn of_node(&self, id: u64, address: &str) -> Endpoints {
        let through = self.relay.as_ref().map_or(self, |(_, through)| through);
        Endpoints {
            name: trust::Bearer::Node(id).name(),
            relay: Some((id, Box::new(through.clone()))),
            ..self.at(address)
        }
    }

    /// These nodes, and after them the other members.
    pub(crate) async fn with_members(&self) -> Result<Endpoints, CommandError> {
        let mut all = self.clone();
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

    /// The same nodes, asked by somebody else.
    pub(crate) fn with(&self, credentials: &Credentials) -> Endpoints {
        let mut others = self.clone();
        others.identity = Identity::operator(credentials.clone());
        others.relay = others
            .relay
            .map(|(id, through)| (id, Box::new(through.with(credentials))));
        others
    }

    /// Another one is asked next: a node that takes connections may be cut off from the others, or hang.
    pub(crate) fn pass_over(&self) {
        self.first.fetch_add(1, Ordering::Relaxed);
    }

    /// Connects to the first that answers.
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
        // A refusal says what is wrong with the member. Any other failure says less than the direct one.
        relayed.map_err(|error| {
            if matches!(error, CommandError::Refused(_)) {
                error
            } else {
                direct
            }
        })
    }

    /// A stalled node takes connections, and then times out on whatever needs a current state.
    async fn connect_past_stalled(&self) -> Result<Channel, CommandError> {
        let mut channel = self.connect(None).await?;
        if self.is_probed.swap(true, Ordering::Relaxed) {
            return Ok(channel);
        }
        for _ in 1..self.addresses.len() {
            let request = request_until(StatusRequest {}, Instant::now() + PROBE_TIMEOUT);
            let status = AdminClient::new(channel.clone()).status(request).await;
            let Some(status) = status.ok().filter(|status| status.get_ref().is_lagging) else {
                break;
            };
            let node = status.get_ref().node_id;
            eprintln!("clusterctl: node {node} lags; trying the next endpoint");
            self.pass_over();
            channel = self.connect(None).await?;
        }
        Ok(channel)
    }

    async fn relayed(&self, id: u64) -> Result<Channel, CommandError> {
        let channel = self.connect(Some(id)).await?;
        let request = request_until(StatusRequest {}, Instant::now() + STATUS_TIME);
        // A node older than 0.4.0 relays nothing, and responds itself.
        if AdminClient::new(channel.clone())
            .status(request)
            .await?
            .get_ref()
            .node_id
            != id
        {
            return Err(CommandError::Unreachable(
                "the node is too old to relay".to_owned(),
            ));
        }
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
