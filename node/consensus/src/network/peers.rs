//! Connections to the other nodes: made when first used, remade after a failure, one for each purpose.

use std::collections::{HashMap, HashSet};
use std::error::Error;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use metadata::ids::NodeId;
use metadata::profile::BlobDuty;
use metadata::query::NodeRecord;
use parking_lot::{Mutex, RwLock};
use proto::raft::raft_client::RaftClient;
use runtime::Age as _;
use runtime::Clock;
use runtime::RequestScope;
use striping::{Budget, Direction, Link, Striped};
use tokio_util::sync::CancellationToken;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::transport::{Channel, Endpoint};
use tonic::{ConnectError, Request, Status};
use trust::{Bearer, Dialer, link};

use crate::clock_skew::ClockSkew;
use crate::network::edges::SnapshotTurns;
use crate::network::pace::Waiting;
use crate::network::reachability::Reachability;
use crate::options::{MAX_MESSAGE_BYTES, Member, RaftOptions};

/// Header with the node that is meant.
pub(crate) const TARGET_HEADER: &str = "argosy-target";
/// Header with the disk that the caller knows to be the target's, once one is registered.
pub(crate) const DISK_HEADER: &str = "argosy-disk";
/// Header with the name of the caller's cluster.
pub(crate) const CLUSTER_HEADER: &str = "argosy-cluster";

const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(2);
/// Detects a stopped process. Nothing large is queued before a ping of the control lane.
const CONTROL_KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(10);
/// After this time without a call, a connection that is not needed all the time is closed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3);
/// Lets an 8 MiB message pass without a round trip for each 64 KiB.
const WINDOW_BYTES: u32 = 4 << 20;

/// What a connection is for. A heartbeat must never queue behind megabytes of entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Lane {
    /// Heartbeats, votes, read indexes, probes: small and urgent.
    Control,
    /// Entries from the leader.
    Entries,
    /// Proposals to the leader.
    Proposals,
    /// Snapshots.
    Snapshots,
}

/// To whom, where, and what for.
type Way = (Lane, NodeId, String);

struct Cached {
    channel: Channel,
    /// Of the credentials that it connects with.
    edition: u64,
    used_at: Instant,
}

/// What a call that stays open was made with. It is replaced when that changes.
#[derive(PartialEq, Eq)]
pub(super) struct Route {
    pub(super) address: String,
    edition: u64,
}

/// The other nodes.
pub(crate) struct Peers {
    stripes: Budget,
    dialer: Dialer,
    /// Addresses that always hold: one node may reach another by a way of its own.
    configured: HashMap<u64, String>,
    /// Where nodes were found that had moved.
    found: RwLock<HashMap<u64, String>>,
    /// Nodes that get no calls, because their links pass only small ones.
    blocked: RwLock<Vec<NodeId>>,
    /// The name of this cluster, once known.
    cluster: OnceLock<MetadataValue<Ascii>>,
    /// The disks registered for the nodes, as far as this node has looked.
    disks: RwLock<HashMap<u64, MetadataValue<Ascii>>>,
    /// What each node has acknowledged to this one: a term and the last entry.
    acknowledged: Mutex<HashMap<u64, (u64, u64)>>,
    /// As far as this node has looked.
    edges: RwLock<HashSet<NodeId>>,
    channels: Mutex<HashMap<Way, Cached>>,
    pub(super) snapshot_turns: SnapshotTurns,
    pub(super) reachability: Reachability,
    pub(super) waiting: Arc<Waiting>,
    pub(crate) skew: ClockSkew,
    pub(super) clock: Clock,
    /// Cancelled once Raft has shut down. openraft would keep the stores open until every append in flight has ended.
    pub(crate) stopped: CancellationToken,
}

impl Peers {
    pub(crate) fn of(options: &RaftOptions) -> Peers {
        Peers {
            stripes: options.stripes.clone(),
            clock: options.work.clock().clone(),
            ..Peers::new(options.dialer.clone(), &options.members)
        }
    }

    pub(crate) fn new(dialer: Dialer, members: &[Member]) -> Peers {
        let configured = members
            .iter()
            .map(|member| (member.node.0, member.grpc_address.clone()))
            .collect();
        Peers {
            dialer,
            configured,
            stripes: Budget::new(0),
            found: RwLock::default(),
            blocked: RwLock::default(),
            cluster: OnceLock::new(),
            disks: RwLock::default(),
            acknowledged: Mutex::default(),
            edges: RwLock::default(),
            channels: Mutex::default(),
            snapshot_turns: SnapshotTurns::default(),
            reachability: Reachability::default(),
            waiting: Arc::default(),
            skew: ClockSkew::default(),
            clock: Clock::default(),
            stopped: CancellationToken::new(),
        }
    }

    /// From now on calls carry this name. The first name stays.
    pub(crate) fn set_cluster(&self, cluster_id: &str) {
        if let Ok(value) = cluster_id.parse() {
            let _ = self.cluster.set(value);
        }
    }

    pub(crate) fn set_blocked(&self, nodes: Vec<NodeId>) {
        *self.blocked.write() = nodes;
    }

    /// From now on calls to these nodes say which disk is meant.
    pub(crate) fn set_disks(&self, nodes: &[NodeRecord]) {
        let disks = nodes
            .iter()
            .filter_map(|known| Some((known.node.0, known.disk_id.parse().ok()?)));
        *self.disks.write() = disks.collect();
    }

    pub(crate) fn set_edges(&self, nodes: &[NodeRecord]) {
        let edges = nodes
            .iter()
            .filter(|known| known.profile.blobs == BlobDuty::Cache);
        *self.edges.write() = edges.map(|known| known.node).collect();
    }

    pub(crate) fn is_edge(&self, node: NodeId) -> bool {
        let edges = self.edges.read();
        edges.contains(&node)
    }

    /// Closes the idle connections, except those that `stays` picks. Calls in progress complete first.
    pub(crate) fn close_idle(&self, stays: impl Fn(Lane, NodeId) -> bool) {
        let mut channels = self.channels.lock();
        channels.retain(|(lane, node, _), cached| {
            cached.used_at.age() < IDLE_TIMEOUT || stays(*lane, *node)
        });
    }

    /// The last entry that the node has acknowledged to this one in the term in which this one leads; 0: none.
    pub(crate) fn acknowledged(&self, node: NodeId, term: u64) -> u64 {
        let acknowledged = self.acknowledged.lock();
        let of_term = acknowledged.get(&node.0).filter(|(of, _)| *of == term);
        of_term.map_or(0, |(_, index)| *index)
    }

    pub(crate) fn note_acknowledged(&self, node: NodeId, term: u64, index: u64) {
        let mut acknowledged = self.acknowledged.lock();
        let known = acknowledged.entry(node.0).or_default();
        // Answers come in any order.
        *known = (*known).max((term, index));
    }

    /// The name of this cluster, once known.
    pub(crate) fn cluster(&self) -> Option<&str> {
        self.cluster.get().and_then(|value| value.to_str().ok())
    }

    /// Where `node` is reached: as configured, else where it was last found, else as the membership says.
    pub(crate) fn address(&self, node: u64, in_membership: Option<&str>) -> Option<String> {
        if let Some(configured) = self.configured.get(&node) {
            return Some(configured.clone());
        }
        let found = self.found.read();
        found
            .get(&node)
            .map(String::as_str)
            .or(in_membership)
            .map(str::to_owned)
    }

    /// Whether the configuration says where `node` is, whatever it says itself.
    pub(crate) fn is_configured(&self, node: NodeId) -> bool {
        self.configured.contains_key(&node.0)
    }

    /// From now on `node` is reached at `address`, unless the configuration says where it is. Returns whether that is new.
    pub(crate) fn set_found(&self, node: NodeId, address: &str) -> bool {
        let mut found = self.found.write();
        let is_new = found.insert(node.0, address.to_owned()).as_deref() != Some(address);
        if is_new {
            // Nodes that move again and again must not leave a connection at every place they were at.
            let mut channels = self.channels.lock();
            channels.retain(|(_, known, at), _| *known != node || at == address);
        }
        is_new
    }

    /// A client for one call of `node`. Connecting happens with the call, and fails when somebody else is at the address.
    pub(crate) fn client(
        &self,
        lane: Lane,
        node: NodeId,
        address: &str,
    ) -> Result<RaftClient<Channel>, Status> {
        let channel = self.channel(lane, node, address)?;
        Ok(RaftClient::new(channel)
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES))
    }

    pub(super) fn route(&self, address: &str) -> Route {
        Route {
            address: address.to_owned(),
            edition: self.dialer.edition(),
        }
    }

    fn channel(&self, lane: Lane, node: NodeId, address: &str) -> Result<Channel, Status> {
        if self.blocked.read().contains(&node) {
            return Err(Status::unavailable(
                "the network path to this peer drops large packets",
            ));
        }
        let mut channels = self.channels.lock();
        let (key, edition) = ((lane, node, address.to_owned()), self.dialer.edition());
        let used_at = runtime::now();
        if let Some(cached) = channels.get_mut(&key).filter(|one| one.edition == edition) {
            cached.used_at = used_at;
            return Ok(cached.channel.clone());
        }
        let endpoint = self.endpoint(lane, node, address)?;
        let channel = self.dialer.connect_lazy(&endpoint);
        let cached = Cached {
            channel: channel.clone(),
            edition,
            used_at,
        };
        channels.insert(key, cached);
        Ok(channel)
    }

    /// A client whose request may use several connections.
    pub(super) fn snapshot_client(
        &self,
        node: NodeId,
        address: &str,
    ) -> Result<RaftClient<Striped>, Status> {
        let endpoint = self.endpoint(Lane::Snapshots, node, address)?;
        let dialer = self.dialer.clone();
        let stripes = Link::new(self.stripes.clone(), move || dialer.connect_lazy(&endpoint));
        let channel = self.channel(Lane::Snapshots, node, address)?;
        Ok(RaftClient::new(Striped::new(
            channel,
            stripes,
            Direction::Request,
        )))
    }

    fn endpoint(&self, lane: Lane, node: NodeId, address: &str) -> Result<Endpoint, Status> {
        let endpoint = self
            .dialer
            .endpoint(address, Bearer::Node(node.0).name())
            .map_err(|error| Status::invalid_argument(format!("address {address}: {error}")))?
            .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
            .keep_alive_timeout(match lane {
                Lane::Control => CONTROL_KEEP_ALIVE_TIMEOUT,
                Lane::Entries | Lane::Proposals | Lane::Snapshots => link::BULK_PING_TIMEOUT,
            })
            .keep_alive_while_idle(true)
            .initial_stream_window_size(WINDOW_BYTES)
            .initial_connection_window_size(WINDOW_BYTES);
        Ok(endpoint)
    }

    /// `message` for `target`, with the headers every call carries.
    pub(crate) fn request<T>(&self, target: NodeId, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request
            .metadata_mut()
            .insert(TARGET_HEADER, MetadataValue::from(target.0));
        if let Some(cluster) = self.cluster.get() {
            request
                .metadata_mut()
                .insert(CLUSTER_HEADER, cluster.clone());
        }
        // The target's log lines shall carry the id of the request, if this is done for one.
        for (name, value) in RequestScope::current_headers() {
            if let Ok(value) = value.parse() {
                request.metadata_mut().insert(name, value);
            }
        }
        let disks = self.disks.read();
        if let Some(disk) = disks.get(&target.0) {
            request.metadata_mut().insert(DISK_HEADER, disk.clone());
        }
        request
    }
}

/// Whether a call failed before anything was sent: no connection could be made.
pub(crate) fn was_not_sent(status: &Status) -> bool {
    let mut cause: Option<&(dyn Error + 'static)> = status.source();
    while let Some(error) = cause {
        if error.is::<ConnectError>() {
            return true;
        }
        cause = error.source();
    }
    false
}
