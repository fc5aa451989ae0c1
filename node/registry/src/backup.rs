//! What a backup and a restore ask of the registry: that blobs stay, where they are, and that they are taken in again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::OptionFuture;
use futures::{StreamExt as _, stream};
use metadata::command::{CloseTickets, Command, OpenTickets, Placement, RenewTickets, TicketKind};
use metadata::ids::{NodeId, TicketId};
use metadata::placement::Topology;
use metadata::query::{self, NodeRecord};
use metadata::response::{Rejection, Response};
use metadata::view::{MetadataView, ViewError};
use oci::Digest;
use replication::cache::Cache;
use storage::blob::StagedBlob;
use storage::error::BlobError;
use storage::failpoints::blob_hit;
use tokio::time::sleep;

use crate::gc::GcError;
use crate::{BodyStream, Registry};

/// How long no blob is deleted for a backup that nobody goes on with: ten minutes of log time.
pub const HOLD_TTL_MS: u64 = 10 * 60 * 1000;

/// Staged names of blobs that are restored. What a restart interrupts goes with the pushes that nobody resumes.
const STAGED_PREFIX: &str = "push-restore-";

/// The largest blob that [`Registry::read_small_blobs`] returns.
const SMALL_BYTES: usize = 64 << 10;
/// The byte limit of one reply, which is below gRPC's limit of 4 MiB.
const READ_MAX_BYTES: usize = 3 << 20;
/// The time limit for reading. The client downloads the remaining blobs separately, perhaps from a quicker node.
const READ_PATIENCE: Duration = Duration::from_secs(2);
const READS_AT_ONCE: usize = 8;

/// Where a blob is.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Located {
    /// False when the state does not know it (any more).
    pub is_known: bool,
    /// Its holders; those that are present first.
    pub holders: Vec<NodeId>,
}

impl Registry {
    /// From now on no blob is deleted, anywhere, until the hold is closed or expires.
    ///
    /// # Errors
    /// [`GcError`].
    pub async fn open_hold(&self) -> Result<TicketId, GcError> {
        let command = Command::OpenTickets(OpenTickets {
            kind: TicketKind::Export,
            node: self.log.node_id(),
            count: 1,
            ttl_ms: HOLD_TTL_MS,
        });
        match self.gc_propose(command, "").await? {
            Response::TicketsOpened { first, .. } => Ok(first),
            other => Err(GcError::Unexpected(Box::new(other))),
        }
    }

    /// Gives a hold another lifetime; false when it is not open any more.
    ///
    /// # Errors
    /// [`GcError`].
    pub async fn renew_hold(&self, hold: TicketId) -> Result<bool, GcError> {
        let command = Command::RenewTickets(RenewTickets {
            tickets: vec![hold],
            ttl_ms: HOLD_TTL_MS,
        });
        self.gc_propose(command, "").await?;
        self.gc_look(|view| is_hold_open(view, hold))
    }

    /// Ends a hold. Ending it twice does nothing.
    ///
    /// # Errors
    /// [`GcError`].
    pub async fn close_hold(&self, hold: TicketId) -> Result<(), GcError> {
        let command = Command::CloseTickets(CloseTickets {
            tickets: vec![hold],
        });
        self.gc_propose(command, "").await.map(drop)
    }

    /// Where blobs are, in the order they were asked for, and the nodes.
    ///
    /// # Errors
    /// [`GcError`].
    pub async fn locate_blobs(
        &self,
        digests: &[Digest],
    ) -> Result<(Vec<Located>, Vec<NodeRecord>), GcError> {
        self.gc_barrier().await?;
        self.gc_look(|view| {
            let nodes = query::nodes(view)?;
            let topology = Topology::load(view)?.seen_by(|node| self.reaches(node));
            let mut located = Vec::with_capacity(digests.len());
            for digest in digests {
                let blob = query::blob(view, digest)?;
                let is_known = blob.is_some();
                let mut holders = blob.map(|blob| blob.holders).unwrap_or_default();
                holders.sort_by_key(|node| (topology.presence(*node), *node == NodeId::BUCKET));
                // Clients of this read the bucket through a node.
                holders
                    .iter_mut()
                    .filter(|holder| **holder == NodeId::BUCKET)
                    .for_each(|holder| *holder = self.log.node_id());
                located.push(Located { is_known, holders });
            }
            Ok((located, nodes))
        })
    }

    /// Returns the bytes of those blobs that are small and intact on this node, up to a limit on bytes and time.
    pub async fn read_small_blobs(
        self: &Arc<Self>,
        digests: Vec<Digest>,
    ) -> BTreeMap<Digest, Bytes> {
        let registry = self.clone();
        let reads = stream::iter(digests).map(move |digest| registry.clone().read_small(digest));
        let reads = reads
            .buffer_unordered(READS_AT_ONCE)
            .take_until(sleep(READ_PATIENCE));
        let mut reads = reads.boxed();
        let read_all = async move {
            let (mut bodies, mut total_bytes) = (BTreeMap::new(), 0);
            while total_bytes < READ_MAX_BYTES
                && let Some(read) = reads.next().await
            {
                total_bytes += read.as_ref().map_or(0, |(_, body)| body.len());
                bodies.extend(read);
            }
            bodies
        };
        runtime::detached(read_all).await.unwrap_or_default()
    }

    async fn read_small(self: Arc<Self>, digest: Digest) -> Option<(Digest, Bytes)> {
        let size_bytes = self.blobs.stat(&digest).await.ok()??.size_bytes;
        if size_bytes > SMALL_BYTES as u64 || self.blobs.stalled_directory().is_some() {
            return None;
        }
        let reader = self.blobs.open(&digest).await.ok()??;
        let body = reader.read_at(0, SMALL_BYTES).await.ok()?;
        (body.len() as u64 == size_bytes).then_some((digest, body))
    }

    /// Stores a blob that [`Registry::lost_blobs`] lists on this node, and counts it. False, without a look at `body`, when
    /// there is nothing to do: a present node holds it, or the state does not know it.
    ///
    /// # Errors
    /// [`GcError`]; of bytes that are not the blob's, [`BlobError::DigestMismatch`].
    pub async fn restore_blob(
        self: &Arc<Self>,
        digest: Digest,
        size_bytes: u64,
        body: BodyStream,
    ) -> Result<bool, GcError> {
        let (blob, topology) =
            self.gc_look(|view| Ok((query::blob(view, &digest)?, Topology::load(view)?)))?;
        let Some(blob) = blob.filter(|blob| blob.size_bytes == size_bytes) else {
            return Ok(false);
        };
        let lacks_object = self.gc_look(|view| metadata::bucket::is_damaged(view, &digest))?;
        if topology.present_copies(&blob.holders) > 0
            && !lacks_object
            && !self.is_damaged(&digest).await
        {
            return Ok(false);
        }
        let me = self.log.node_id();
        if topology.nodes.get(&me).is_some_and(|node| !node.holds()) {
            return Err(GcError::NotAHolder);
        }
        if !topology.may_store(&blob.rule_ids(), me) {
            return Err(GcError::Refused(Rejection::NodeOutsideRegions(me)));
        }
        if self.require_room_for(size_bytes).await.is_err() {
            return Err(BlobError::NoSpace.into());
        }
        let registry = self.clone();
        let storing = async move {
            let store = registry.take_in(digest, size_bytes, body);
            registry.heal.while_restoring(digest, store).await
        };
        let stored = self.shutdown.run("restore a blob", storing).await;
        stored.unwrap_or(Err(GcError::Stopping)).map(|()| true)
    }

    async fn take_in(
        &self,
        digest: Digest,
        size_bytes: u64,
        body: BodyStream,
    ) -> Result<(), GcError> {
        let name = format!("{STAGED_PREFIX}{:032x}", rand::random::<u128>());
        let mut staged = self.blobs.stage_new(&name).await?;
        staged.set_algorithm(digest.algorithm());
        if let Err(error) = receive(self.replication.cache(), &mut staged, size_bytes, body).await {
            self.discard_restored(staged).await;
            return Err(error);
        }
        let Some(ticket) = self.replication.repair_ticket().await else {
            self.discard_restored(staged).await;
            return Err(GcError::Unavailable(metadata::log::LogError::NoLeader));
        };
        let counted = match self.blobs.commit(staged, &digest, ticket).await {
            Ok(_) => {
                self.list_damaged(&digest, false).await;
                let uploaded = self.fill_bucket(&digest).await;
                if !matches!(uploaded, Ok(false)) {
                    self.close_ticket(ticket).await;
                    self.unlink(&digest).await;
                    return uploaded.map(drop);
                }
                // First: beside an object, even a damaged one, a counted copy is surplus.
                let repaired = OptionFuture::from(
                    self.replication
                        .objects()
                        .map(|objects| objects.repair(&digest)),
                )
                .await;
                match repaired {
                    Some(Err(error)) => Err(GcError::Interrupted(error.to_string())),
                    _ => self.count(digest, ticket).await,
                }
            }
            Err((error, staged)) => {
                if let Some(staged) = staged {
                    self.discard_restored(staged).await;
                }
                Err(error.into())
            }
        };
        if counted.is_err() {
            self.close_ticket(ticket).await;
        }
        counted
    }

    async fn count(&self, digest: Digest, ticket: TicketId) -> Result<(), GcError> {
        blob_hit("restore_before_count")?;
        let placement = Placement {
            ticket,
            node: self.log.node_id(),
            digest,
        };
        match self.replication.add_placement(placement).await {
            // Garbage collection was faster. The file goes by the unlink rule.
            Ok(Ok(()) | Err(Rejection::BlobUnknown)) => Ok(()),
            Ok(Err(rejection)) => Err(GcError::Refused(rejection)),
            Err(error) => Err(GcError::Unavailable(error)),
        }
    }

    async fn discard_restored(&self, staged: StagedBlob) {
        if let Err(error) = self.blobs.discard(staged).await {
            tracing::warn!(%error, "failed to discard the staged data of a restored blob");
        }
    }
}

/// Whether this is an open hold.
///
/// # Errors
/// [`ViewError`].
pub fn is_hold_open(view: &dyn MetadataView, hold: TicketId) -> Result<bool, ViewError> {
    let ticket = query::open_ticket(view, hold)?;
    Ok(ticket.is_some_and(|ticket| ticket.kind == TicketKind::Export))
}

async fn receive(
    cache: &Cache,
    staged: &mut StagedBlob,
    size_bytes: u64,
    mut body: BodyStream,
) -> Result<(), GcError> {
    let mut received_bytes = 0;
    while let Some(bytes) = body.next().await {
        let bytes = bytes.map_err(|error| GcError::Interrupted(error.to_string()))?;
        received_bytes += bytes.len() as u64;
        if received_bytes > size_bytes {
            break;
        }
        cache
            .make_room_to_append(staged.len_bytes(), bytes.len())
            .await;
        staged.append(bytes).await?;
    }
    match received_bytes == size_bytes {
        true => Ok(()),
        false => Err(GcError::Interrupted("blob size mismatch".into())),
    }
}

impl GcError {
    /// Whether the bytes that were to be restored are others than their digest says.
    pub fn is_digest_mismatch(&self) -> bool {
        matches!(self, GcError::Blobs(BlobError::DigestMismatch { .. }))
    }
}
