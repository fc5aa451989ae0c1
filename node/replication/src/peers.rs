//! Other nodes, as the replication of blobs sees them.

use std::collections::BTreeMap;
use std::ops::Range;
use std::pin::Pin;
use std::time::Instant;

use async_trait::async_trait;
use bytes::Bytes;
use futures::Stream;
use metadata::ids::{LogIndex, NodeId, TicketId};
use oci::{Algorithm, ContentRange, Digest, RepositoryName};
use storage::blob::StagedReader;
use tokio::sync::{oneshot, watch};

use crate::contact::Contact;
use crate::error::PeerError;

/// Bytes of a request body or of a fetched blob.
pub type ByteStream = Pin<Box<dyn Stream<Item = Result<Bytes, PeerError>> + Send>>;

/// The bytes that have arrived for a copy, about once a second. It ends without an error only when the copy counts.
pub type CopyProgress = Pin<Box<dyn Stream<Item = Result<u64, PeerError>> + Send>>;

/// Nodes that get a blob through another one. Each is signalled once its copy is durable and pinned, or dropped.
pub type Relays = BTreeMap<NodeId, oneshot::Sender<()>>;

/// How a push ends: known once the client has named the digest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PushEnd {
    /// What the bytes must hash to on the peer.
    pub digest: Digest,
    /// How many they are.
    pub size_bytes: u64,
    /// Pinned by the peer before it answers.
    pub ticket: TicketId,
}

/// How the bytes of a stream are taken. What is not taken waits in the transport, and must not stand in the way of others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flow {
    /// As fast as this node can.
    Eager,
    /// At a rate, or as a client reads them, which may be not at all.
    Paced,
}

/// What a peer does when it lacks a blob.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnMiss {
    /// It is a holder, and checks its copy.
    Report,
    /// It only says so.
    Refuse,
    /// It fetches the blob, if it wants it too.
    Fill {
        /// No client waits.
        is_background: bool,
        /// A log index at which the blob is known.
        revision: LogIndex,
    },
}

/// Bytes to fetch.
#[derive(Clone, Debug)]
pub struct BlobPart {
    /// The blob.
    pub digest: Digest,
    /// The bytes that are wanted.
    pub range: Range<u64>,
    /// How the bytes are taken.
    pub flow: Flow,
    /// False for a client's own stream, which would hold its stripes for as long as that client stalls.
    pub may_stripe: bool,
    /// For a peer that lacks the blob.
    pub on_miss: OnMiss,
}

impl BlobPart {
    pub(crate) fn of_holder(digest: Digest, range: Range<u64>, flow: Flow) -> BlobPart {
        BlobPart {
            digest,
            range,
            flow,
            may_stripe: true,
            on_miss: OnMiss::Report,
        }
    }
}

/// A blob on its way from a peer.
pub struct Fetched {
    /// Length of the whole blob.
    pub size_bytes: u64,
    /// The bytes from the requested offset on; the peer verified each chunk before it sent it.
    pub bytes: ByteStream,
}

/// A chunk of an upload, as the client sent it.
pub struct UploadChunk {
    /// Where the client says it belongs.
    pub range: Option<ContentRange>,
    /// How long the client says it is.
    pub length_bytes: Option<u64>,
    /// Its bytes.
    pub bytes: ByteStream,
}

/// What the owner of an upload session answers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UploadAnswer {
    /// The session goes on; bytes `0..offset_bytes` have arrived.
    Open {
        /// Bytes that have arrived.
        offset_bytes: u64,
    },
    /// The blob is committed.
    Finished {
        /// Its length.
        size_bytes: u64,
        /// The log index that made it visible.
        revision: u64,
    },
    /// The session is cancelled.
    Cancelled,
    /// No such session.
    Unknown,
    /// The chunk does not start where the session stands.
    OutOfOrder {
        /// Where it stands.
        offset_bytes: u64,
    },
    /// The length of the body is not what its headers say.
    SizeMismatch {
        /// Where the session stands.
        offset_bytes: u64,
    },
    /// The bytes have another digest.
    DigestMismatch,
    /// The client's body ended early; what arrived is kept.
    BodyInterrupted,
    /// Another request is writing to the session.
    Busy {
        /// Where it stands.
        offset_bytes: u64,
    },
    /// No space is left.
    NoSpace,
    /// The owner has as many uploads as it takes; the client may retry.
    Overloaded,
    /// The owner refuses pushes.
    ReadOnly,
    /// The blob is larger than the owner takes; its session is over.
    TooLarge {
        /// The limit.
        limit_bytes: u64,
    },
    /// Too few copies can be made while these nodes are down; the client may retry.
    NodesDown(Vec<NodeId>),
    /// Too few copies could be made in time; the client may retry.
    TooFewCopies {
        /// Durable copies.
        reached: u32,
        /// Those that the rule asks for.
        wanted: u32,
    },
    /// A policy refuses the blob, for this reason.
    Denied(String),
    /// The session cannot go on now (no quorum, too few copies); the client may retry.
    Unavailable {
        /// For the log; clients see only the kind.
        reason: String,
    },
}

/// A request to an upload session on the node that owns it.
pub struct UploadRequest {
    /// The opaque upload id of the URL; the owner verifies it.
    pub upload: String,
    /// The repository of the URL.
    pub repository: RepositoryName,
    /// Who asks.
    pub subject: String,
    /// When the caller stops waiting.
    pub deadline: Instant,
    /// What to do.
    pub action: UploadAction,
}

/// What can be done to an upload session.
pub enum UploadAction {
    /// Append a chunk (PATCH).
    Append(UploadChunk),
    /// Tell the offset (GET).
    Status,
    /// Throw it away (DELETE).
    Cancel,
    /// Append the last chunk and commit under this digest (PUT).
    Finish(Digest, UploadChunk),
}

/// Round-trip times and reachability are measured on the way. Two implementations: gRPC and in-process.
#[async_trait]
pub trait BlobPeers: Send + Sync + 'static {
    /// Streams `source` to `node` while it grows; when `end` becomes `Some`, the peer verifies, makes the blob
    /// durable and pins it. Returns once that is done. Dropping the sender of `end` abandons the push. A broken
    /// stream is resumed from where the peer stands.
    async fn push(
        &self,
        node: NodeId,
        source: StagedReader,
        algorithm: Algorithm,
        end: watch::Receiver<Option<PushEnd>>,
    ) -> Result<(), PeerError>;

    /// [`BlobPeers::push`] to a node that passes the blob on. Does not wait for the `relays`.
    async fn push_and_relay(
        &self,
        node: NodeId,
        source: StagedReader,
        algorithm: Algorithm,
        end: watch::Receiver<Option<PushEnd>>,
        relays: Relays,
    ) -> Result<(), PeerError> {
        drop(relays);
        self.push(node, source, algorithm, end).await
    }

    /// Pushes a small blob whole, in one message.
    async fn push_small(&self, node: NodeId, end: PushEnd, body: Bytes) -> Result<(), PeerError>;

    /// Pins a blob that `node` already has; false when it does not have it.
    async fn pin(&self, node: NodeId, digest: &Digest, ticket: TicketId)
    -> Result<bool, PeerError>;

    /// Reads a blob from `node`, from `offset_bytes` on. From its end on there is nothing to read, and the answer says whether
    /// the copy is good, as far as the node knows ([`PeerError::Absent`]).
    async fn fetch(
        &self,
        node: NodeId,
        digest: &Digest,
        offset_bytes: u64,
        flow: Flow,
    ) -> Result<Fetched, PeerError>;

    /// [`BlobPeers::fetch`] of a range, or from a node that is no holder.
    async fn fetch_part(&self, node: NodeId, part: BlobPart) -> Result<Fetched, PeerError> {
        self.fetch(node, &part.digest, part.range.start, part.flow)
            .await
    }

    /// Has `node` make a counted copy ahead of its repairs. The blob is known at `revision`.
    async fn make_copy(
        &self,
        node: NodeId,
        _digest: &Digest,
        _revision: LogIndex,
    ) -> Result<CopyProgress, PeerError> {
        let reason = "the node does not support copying a blob on request".to_owned();
        Err(PeerError::Refused { node, reason })
    }

    /// Asks the owner of an upload session.
    async fn upload(&self, node: NodeId, request: UploadRequest)
    -> Result<UploadAnswer, PeerError>;

    /// Smoothed round-trip time in microseconds; `None` while the node is unreachable or was never tried.
    fn round_trip_us(&self, node: NodeId) -> Option<u64>;

    /// Bytes that fetches have received from a node. It changes while the link makes progress.
    fn received_bytes(&self, _node: NodeId) -> u64 {
        0
    }

    /// Whether a node, this one or another, serves clients now, as far as is known.
    fn serves_clients(&self, node: NodeId) -> bool;

    /// Returns true if clients really load the node, which may be this node. A few requests are not enough.
    fn is_busy(&self, node: NodeId) -> bool {
        self.serves_clients(node)
    }

    /// Whether another node said lately that it takes no copies: its blob directory is read-only or failed.
    fn refuses_copies(&self, node: NodeId) -> bool;

    /// Nodes that answered lately, be it to a node that relays for this one, or were never tried. This one is excluded.
    fn reachable(&self) -> Vec<NodeId>;

    /// Whether [`BlobPeers::reachable`] has this member.
    fn is_reachable(&self, node: NodeId) -> bool {
        self.reachable().contains(&node)
    }

    /// The same, or its responses arrive late: a thin link is no loss.
    fn is_heard(&self, node: NodeId) -> bool {
        self.is_reachable(node)
            || self
                .contact(node)
                .is_some_and(|contact| contact.is_current())
    }

    /// Whether another node said lately that its disk has no room for uploads.
    fn is_full(&self, node: NodeId) -> bool {
        self.contact(node).is_some_and(|contact| contact.is_full())
    }

    /// Whether another node said lately that it has no quorum, so that work which ends in a commit is better done elsewhere.
    fn lacks_quorum(&self, node: NodeId) -> bool {
        self.contact(node)
            .is_some_and(|contact| contact.is_current() && contact.report().lacks_quorum)
    }

    /// A transfer has stalled, so the link is worth a probe.
    fn suspect_link(&self, _node: NodeId) {}

    /// What pings have shown of another node; `None` before the first, and while it is not pinged.
    fn contact(&self, _node: NodeId) -> Option<Contact> {
        None
    }

    /// False for a peer in another region that this node has no use for, if one of the two is an edge.
    fn is_pinged(&self, _node: NodeId) -> bool {
        true
    }

    /// Has a node pinged for the next few seconds.
    fn watch(&self, _node: NodeId) {}

    /// Gets the offers of these route targets, unless this node has current ones. It waits for at most two seconds.
    async fn refresh_offers(&self, _nodes: &[NodeId]) {}

    /// On an edge: a node's offer as the leader has passed it on, and its age.
    fn relayed_offer(
        &self,
        _node: NodeId,
    ) -> Option<(proto::blob::Downloads, std::time::Duration)> {
        None
    }
}
