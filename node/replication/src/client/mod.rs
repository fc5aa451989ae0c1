//! Other nodes over gRPC.

mod connection;
mod detour;
mod offers;
mod pace;
mod ping;
mod probe;
mod push;
mod upload;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use metadata::ids::{LogIndex, NodeId, TicketId};
use metadata::log::MetadataLog;
use oci::{Algorithm, Digest};
use parking_lot::{Mutex, MutexGuard};
use proto::blob as wire;
use runtime::{Clients, Shutdown};
use storage::blob::StagedReader;
use striping::Budget;
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::{Code, Status, Streaming};
use trust::Dialer;

use self::connection::Connection;
use self::offers::RelayedOffers;
use self::pace::Demand;
use crate::contact::Contact;
use crate::error::PeerError;
use crate::peers::{
    BlobPart, BlobPeers, CopyProgress, Fetched, Flow, OnMiss, PushEnd, Relays, UploadAnswer,
    UploadRequest,
};
use crate::{convert, state};

/// How long a peer may take to store, sync and pin a small blob.
const SMALL_PUSH_TIMEOUT: Duration = Duration::from_secs(30);

/// Where the other nodes are; asked anew for every connection, because nodes may move.
#[derive(Clone)]
pub struct Directory {
    /// The gRPC address (`host:port`) of a node.
    pub address: Arc<dyn Fn(NodeId) -> Option<String> + Send + Sync>,
    /// Every registered node; this one may be among them.
    pub members: Arc<dyn Fn() -> Vec<NodeId> + Send + Sync>,
}

impl Directory {
    /// The addresses of the replicated state.
    pub fn of(log: Arc<dyn MetadataLog>) -> Directory {
        let members = log.clone();
        Directory {
            address: Arc::new(move |node| state::grpc_address(log.as_ref(), node)),
            members: Arc::new(move || state::members(members.as_ref())),
        }
    }

    /// The same, but `configured` addresses win over those the nodes told the cluster: this node may reach another
    /// one by a way of its own (a translated address, a forwarded port).
    #[must_use]
    pub fn with_configured(self, configured: BTreeMap<NodeId, String>) -> Directory {
        let told = self.address;
        Directory {
            address: Arc::new(move |node| configured.get(&node).cloned().or_else(|| told(node))),
            members: self.members,
        }
    }
}

/// The other nodes over gRPC. Connections are separate for bulk data and
/// for small calls, so that these need not wait behind megabytes. None is a connection of consensus.
pub struct GrpcPeers {
    stripes: Budget,
    this: NodeId,
    dialer: Dialer,
    directory: Directory,
    clients: Clients,
    copies_timeout: Duration,
    connections: Mutex<BTreeMap<NodeId, Arc<Connection>>>,
    /// Tells the members' roles and regions.
    log: Option<Arc<dyn MetadataLog>>,
    demand: Mutex<Demand>,
    offers: RelayedOffers,
}

impl GrpcPeers {
    /// Connects nothing yet, but starts measuring round trips, until `shutdown`. `clients` are those of this node,
    /// `copies_timeout` is that of all nodes. Must be called within a tokio runtime.
    pub fn new(
        this: NodeId,
        dialer: Dialer,
        directory: Directory,
        clients: Clients,
        copies_timeout: Duration,
        shutdown: &Shutdown,
    ) -> Arc<GrpcPeers> {
        GrpcPeers::with_budget(
            this,
            dialer,
            directory,
            clients,
            copies_timeout,
            Budget::default(),
            shutdown,
        )
    }

    /// [`GrpcPeers::new`] with the node's memory for striped transfers.
    pub fn with_budget(
        this: NodeId,
        dialer: Dialer,
        directory: Directory,
        clients: Clients,
        copies_timeout: Duration,
        stripes: Budget,
        shutdown: &Shutdown,
    ) -> Arc<GrpcPeers> {
        GrpcPeers::unstarted(this, dialer, directory, clients, copies_timeout, stripes)
            .start(shutdown)
    }

    /// [`GrpcPeers::with_budget`] that keeps no idle connections between an edge and other regions, except to the voters.
    pub fn of_cluster(
        log: Arc<dyn MetadataLog>,
        dialer: Dialer,
        directory: Directory,
        clients: Clients,
        copies_timeout: Duration,
        stripes: Budget,
        shutdown: &Shutdown,
    ) -> Arc<GrpcPeers> {
        let this = log.node_id();
        let peers = GrpcPeers {
            log: Some(log),
            ..GrpcPeers::unstarted(this, dialer, directory, clients, copies_timeout, stripes)
        };
        peers.start(shutdown)
    }

    fn unstarted(
        this: NodeId,
        dialer: Dialer,
        directory: Directory,
        clients: Clients,
        copies_timeout: Duration,
        stripes: Budget,
    ) -> GrpcPeers {
        GrpcPeers {
            stripes,
            this,
            dialer,
            directory,
            clients,
            copies_timeout,
            connections: Mutex::default(),
            log: None,
            demand: Mutex::default(),
            offers: RelayedOffers::default(),
        }
    }

    fn start(self, shutdown: &Shutdown) -> Arc<GrpcPeers> {
        let peers = Arc::new(self);
        peers.start_pings(shutdown);
        peers
    }

    fn demand(&self) -> MutexGuard<'_, Demand> {
        self.demand.lock()
    }

    fn pinged(&self, node: NodeId) -> Option<Arc<Connection>> {
        self.known(node).filter(|known| known.pinged_at().is_some())
    }

    /// The connection to a node, made anew when its address or the credentials of this one have changed.
    fn connection(&self, node: NodeId) -> Result<Arc<Connection>, PeerError> {
        let address = (self.directory.address)(node).ok_or(PeerError::UnknownNode(node))?;
        let mut connections = self.connections.lock();
        if let Some(known) = connections.get(&node)
            && known.address == address
            && known.edition == self.dialer.edition()
        {
            return Ok(known.clone());
        }
        let connection = Connection::new(&self.dialer, node, address, self.stripes.clone())
            .map(Arc::new)
            .map_err(|error| PeerError::Unreachable {
                node,
                reason: format!("invalid address: {error}"),
            })?;
        connections.insert(node, connection.clone());
        Ok(connection)
    }

    fn known(&self, node: NodeId) -> Option<Arc<Connection>> {
        self.connections.lock().get(&node).cloned()
    }
}

/// The outcome of one call, noted in what is known about the peer's health.
fn outcome<T>(connection: &Connection, result: Result<T, Status>) -> Result<T, PeerError> {
    result.map_err(|status| {
        let error = convert::peer_error(connection.node, &status);
        if matches!(error, PeerError::Unreachable { .. }) {
            connection.failed();
            connection.suspicion().raise();
        }
        error
    })
}

#[async_trait]
impl BlobPeers for GrpcPeers {
    async fn push(
        &self,
        node: NodeId,
        source: StagedReader,
        algorithm: Algorithm,
        end: watch::Receiver<Option<PushEnd>>,
    ) -> Result<(), PeerError> {
        self.push_and_relay(node, source, algorithm, end, Relays::new())
            .await
    }

    async fn push_and_relay(
        &self,
        node: NodeId,
        source: StagedReader,
        algorithm: Algorithm,
        end: watch::Receiver<Option<PushEnd>>,
        relays: Relays,
    ) -> Result<(), PeerError> {
        push::Push::new(self, node, source, algorithm, end, relays)
            .run()
            .await
    }

    async fn push_small(&self, node: NodeId, end: PushEnd, body: Bytes) -> Result<(), PeerError> {
        let connection = self.route(node)?;
        let request = wire::PushSmallRequest {
            end: Some(convert::push_end_to_wire(&end)),
            body,
        };
        let mut client = connection.control();
        let stored = timeout(SMALL_PUSH_TIMEOUT, client.push_small(request))
            .await
            .inspect_err(|_| self.suspect_link(node))
            .map_err(|_| PeerError::Timeout(node))?;
        outcome(&connection, stored).map(drop)
    }

    async fn pin(
        &self,
        node: NodeId,
        digest: &Digest,
        ticket: TicketId,
    ) -> Result<bool, PeerError> {
        let connection = self.route(node)?;
        let request = wire::PinRequest {
            digest: convert::digest_to_wire(digest),
            ticket: ticket.as_u64(),
        };
        let mut client = connection.control();
        // The peer reads all of the blob first, which takes minutes for a large one. Callers wait as long as they care for
        // the copy, and the keepalive finds a peer that is gone.
        let pinned = client.pin(request).await;
        outcome(&connection, pinned).map(|reply| reply.into_inner().present)
    }

    async fn fetch(
        &self,
        node: NodeId,
        digest: &Digest,
        offset_bytes: u64,
        flow: Flow,
    ) -> Result<Fetched, PeerError> {
        self.fetch_part(
            node,
            BlobPart::of_holder(*digest, offset_bytes..u64::MAX, flow),
        )
        .await
    }

    async fn fetch_part(&self, node: NodeId, part: BlobPart) -> Result<Fetched, PeerError> {
        let (connection, digest) = (self.route(node)?, &part.digest);
        let request = wire::FetchBlobRequest {
            digest: convert::digest_to_wire(digest),
            offset_bytes: part.range.start,
            end_bytes: Some(part.range.end),
            may_miss: part.on_miss != OnMiss::Report,
            fill: match part.on_miss {
                OnMiss::Fill {
                    is_background,
                    revision,
                } => Some(wire::Fill {
                    is_background,
                    revision: revision.0,
                }),
                OnMiss::Report | OnMiss::Refuse => None,
            },
        };
        let reply = connection.for_part(&part).fetch_blob(request).await;
        let failure = |status: Status| match status.code() {
            Code::NotFound | Code::DataLoss => PeerError::Absent {
                node,
                digest: *digest,
            },
            _ => convert::peer_error(node, &status),
        };
        if reply
            .as_ref()
            .is_err_and(|status| matches!(status.code(), Code::NotFound | Code::DataLoss))
        {
            return Err(PeerError::Absent {
                node,
                digest: *digest,
            });
        }
        let mut replies = outcome(&connection, reply)?.into_inner();
        use wire::fetch_blob_reply::Part;
        let first = replies
            .message()
            .await
            .map_err(failure)?
            .and_then(|reply| reply.part);
        let Some(Part::SizeBytes(size_bytes)) = first else {
            return Err(unexpected(node));
        };
        let bytes = replies.map_err(move |status| convert::peer_error(node, &status));
        let bytes = bytes.and_then(move |reply| async move {
            match reply.part {
                Some(Part::Data(data)) => Ok(data),
                Some(Part::SizeBytes(_)) | None => Err(unexpected(node)),
            }
        });
        Ok(Fetched {
            size_bytes,
            bytes: bytes.boxed(),
        })
    }

    async fn make_copy(
        &self,
        node: NodeId,
        digest: &Digest,
        revision: LogIndex,
    ) -> Result<CopyProgress, PeerError> {
        let connection = self.route(node)?;
        let request = wire::MakeCopyRequest {
            digest: convert::digest_to_wire(digest),
            revision: revision.0,
        };
        let replies = outcome(&connection, connection.control().make_copy(request).await)?;
        let next = move |mut replies: Streaming<wire::MakeCopyReply>| async move {
            let reply = replies.message().await;
            let reply = reply.map_err(|status| convert::peer_error(node, &status))?;
            let reply = reply.ok_or_else(|| unexpected(node))?;
            Ok((!reply.is_counted).then_some((reply.received_bytes, replies)))
        };
        Ok(futures::stream::try_unfold(replies.into_inner(), next).boxed())
    }

    async fn upload(
        &self,
        node: NodeId,
        request: UploadRequest,
    ) -> Result<UploadAnswer, PeerError> {
        let connection = self.route(node)?;
        upload::ask(&connection, request, self.copies_timeout).await
    }

    fn round_trip_us(&self, node: NodeId) -> Option<u64> {
        self.known(node)?.round_trip_us()
    }

    fn received_bytes(&self, node: NodeId) -> u64 {
        self.known(node)
            .map_or(0, |known| known.received.load(Ordering::Relaxed))
    }

    fn serves_clients(&self, node: NodeId) -> bool {
        if node == self.this {
            return self.clients.are_here();
        }
        self.known(node).is_some_and(|known| known.serves_clients())
    }

    fn is_busy(&self, node: NodeId) -> bool {
        if node == self.this {
            return self.clients.are_busy();
        }
        self.known(node).is_some_and(|known| known.is_busy())
    }

    fn refuses_copies(&self, node: NodeId) -> bool {
        self.known(node).is_some_and(|known| known.refuses_copies())
    }

    fn suspect_link(&self, node: NodeId) {
        if let Some(known) = self.known(node) {
            known.suspicion().raise();
        }
    }

    fn contact(&self, node: NodeId) -> Option<Contact> {
        Some(self.pinged(node)?.contact().clone())
    }

    fn is_pinged(&self, node: NodeId) -> bool {
        self.pinged(node).is_some() || !self.demand().off.contains(&node)
    }

    fn watch(&self, node: NodeId) {
        self.demand().watch(node);
    }

    async fn refresh_offers(&self, nodes: &[NodeId]) {
        self.fetch_offers(nodes).await;
    }

    fn relayed_offer(&self, node: NodeId) -> Option<(wire::Downloads, Duration)> {
        self.offers.get(node)
    }

    fn reachable(&self) -> Vec<NodeId> {
        let mut members = (self.directory.members)();
        members.retain(|&node| self.is_reachable(node));
        members
    }

    fn is_reachable(&self, node: NodeId) -> bool {
        node != self.this
            && self
                .known(node)
                .is_none_or(|known| known.is_reachable() || known.detour().is_some())
    }
}

/// A reply that makes no sense where it came.
fn unexpected(node: NodeId) -> PeerError {
    PeerError::Refused {
        node,
        reason: "unexpected response".into(),
    }
}
