//! Reading from another node without a disk in between: for a node whose disk is full, and for a range that the
//! transfer has not reached.
//!
//! Every reader has a stream of its own then. A reader that began at the start still has the digest of the whole
//! verified before it gets the last bytes; one that began elsewhere relies on the checks its source makes chunk by
//! chunk.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt;
use metadata::ids::NodeId;
use oci::{Digest, Hasher};
use parking_lot::Mutex;
use tokio::sync::OwnedSemaphorePermit;

use crate::Replication;
use crate::error::{PeerError, ReplicationError};
use crate::peers::{BlobPart, ByteStream, Flow, OnMiss};
use crate::transport::STREAM_WINDOW_BYTES;

/// The length of each range of a relayed pull while memory is scarce.
const SHORT_RANGE_BYTES: u64 = 256 << 10;

/// What is read, and from whom it can be had.
pub(super) struct Wanted {
    pub(super) replication: Arc<Replication>,
    pub(super) digest: Digest,
    pub(super) size_bytes: u64,
    pub(super) holders: Vec<NodeId>,
}

/// Reads without staging. A clone has a stream of its own.
pub(super) struct Direct {
    wanted: Arc<Wanted>,
    position: Mutex<Option<Position>>,
}

/// How far one reader has come.
struct Position {
    offset: u64,
    /// Over everything before `offset`, when it was all read here.
    hasher: Option<Hasher>,
    source: Option<(NodeId, ByteStream)>,
    /// Received and not yet returned.
    rest: Bytes,
    ahead: Option<Ahead>,
    /// The end of the range that `source` sends, and the reservation for its window, unless `ahead` has both.
    window: Option<(u64, OwnedSemaphorePermit)>,
}

/// A range that is read ahead of the transfer.
struct Ahead {
    end: u64,
    /// It has the blob, and is asked first.
    neighbour: Option<NodeId>,
    _memory: OwnedSemaphorePermit,
}

impl Clone for Direct {
    fn clone(&self) -> Self {
        Direct::new(self.wanted.clone())
    }
}

impl Direct {
    pub(super) fn new(wanted: Arc<Wanted>) -> Direct {
        Direct {
            wanted,
            position: Mutex::default(),
        }
    }

    /// Finds out whether any holder answers.
    pub(super) async fn connect(&self) -> Result<(), ReplicationError> {
        let mut position = Position::at(0, &self.wanted.digest);
        position.receive(&self.wanted).await?;
        self.put(position);
        Ok(())
    }

    /// At least one and at most `limit_bytes` from `offset`, which lies before the end.
    pub(super) async fn read_at(
        &self,
        offset: u64,
        limit_bytes: usize,
    ) -> Result<Bytes, ReplicationError> {
        let known = self
            .take()
            .filter(|position| position.offset == offset && position.ahead.is_none());
        self.read_from(
            known.unwrap_or_else(|| Position::at(offset, &self.wanted.digest)),
            limit_bytes,
        )
        .await
    }

    /// Nodes check each chunk that they send. The bucket does not, nor does a node that falls back to it.
    pub(super) fn has_checked_chunks(&self) -> bool {
        !self.wanted.holders.contains(&NodeId::BUCKET)
    }

    /// The start of `range`. Waits while other ranges take the memory for it.
    pub(super) async fn read_ahead(&self, range: Range<u64>, limit_bytes: usize) -> Option<Bytes> {
        let Wanted {
            replication,
            digest,
            size_bytes,
            ..
        } = &*self.wanted;
        let continues = |position: &Position| {
            position
                .ahead
                .as_ref()
                .is_some_and(|ahead| (position.offset..ahead.end) == range)
        };
        let position = match self.take().filter(continues) {
            Some(position) => position,
            None => {
                let memory = replication
                    .fetches
                    .ahead_memory
                    .clone()
                    .acquire_many_owned(window_bytes(range.clone()))
                    .await
                    .ok()?;
                let neighbour = replication
                    .neighbour(digest, *size_bytes, &[])
                    .await
                    .filter(|one| one.fills_at.is_none());
                let ahead = Ahead {
                    end: range.end,
                    neighbour: neighbour.map(|one| one.node),
                    _memory: memory,
                };
                Position {
                    ahead: Some(ahead),
                    ..Position::at(range.start, digest)
                }
            }
        };
        self.read_from(position, limit_bytes).await.ok()
    }

    /// The start of `range`, out of a stream of the whole blob. Its last bytes wait for the digest.
    pub(super) async fn read_checked(
        &self,
        range: Range<u64>,
        limit_bytes: usize,
    ) -> Result<Bytes, ReplicationError> {
        let known = self
            .take()
            .filter(|position| position.hasher.is_some() && position.offset <= range.start);
        let mut position = known.unwrap_or_else(|| Position::at(0, &self.wanted.digest));
        position.skip_to(range.start, &self.wanted).await?;
        let bytes = position.read(limit_bytes, &self.wanted).await?;
        if position.offset >= range.end {
            position
                .skip_to(self.wanted.size_bytes, &self.wanted)
                .await?;
        }
        self.put(position);
        Ok(bytes)
    }

    /// The transfer has caught up.
    pub(super) fn stop_reading_ahead(&self) {
        self.position
            .lock()
            .take_if(|position| position.ahead.is_some());
    }

    async fn read_from(
        &self,
        mut position: Position,
        limit_bytes: usize,
    ) -> Result<Bytes, ReplicationError> {
        let bytes = position.read(limit_bytes, &self.wanted).await?;
        self.put(position);
        Ok(bytes)
    }

    /// Taken out for as long as a read takes. Two reads of one reader at once open two streams, and one is dropped.
    fn take(&self) -> Option<Position> {
        self.position.lock().take()
    }

    fn put(&self, position: Position) {
        *self.position.lock() = Some(position);
    }
}

/// Returns how many bytes of `range` a holder can send before any of them is read.
fn window_bytes(range: Range<u64>) -> u32 {
    let bytes = u32::try_from(range.end.saturating_sub(range.start));
    bytes.unwrap_or(u32::MAX).min(STREAM_WINDOW_BYTES)
}

impl Position {
    fn at(offset: u64, digest: &Digest) -> Position {
        let hasher = (offset == 0).then(|| Hasher::new(digest.algorithm()));
        Position {
            offset,
            hasher,
            source: None,
            rest: Bytes::new(),
            ahead: None,
            window: None,
        }
    }

    async fn read(
        &mut self,
        limit_bytes: usize,
        wanted: &Wanted,
    ) -> Result<Bytes, ReplicationError> {
        if self.rest.is_empty() {
            self.receive(wanted).await?;
        }
        let bytes = self.rest.split_to(self.rest.len().min(limit_bytes));
        self.offset += bytes.len() as u64;
        Ok(bytes)
    }

    async fn skip_to(&mut self, offset: u64, wanted: &Wanted) -> Result<(), ReplicationError> {
        while self.offset < offset {
            self.read(
                usize::try_from(offset - self.offset).unwrap_or(usize::MAX),
                wanted,
            )
            .await?;
        }
        Ok(())
    }

    /// Reserves memory for the bytes that a holder may send before a slow client reads them. While memory is scarce,
    /// the blob is fetched in short ranges, so that a few slow clients cannot use up the pool.
    async fn reserve_window(&mut self, wanted: &Wanted) {
        let is_open = |(end, _): &(u64, _)| self.offset < *end;
        if self.window.as_ref().is_some_and(is_open) {
            return;
        }
        (self.window, self.source) = (None, None);
        let memory = wanted.replication.fetches.relay_memory.clone();
        let mut end = wanted.size_bytes;
        if memory.available_permits() <= runtime::MemoryLimit::current().pool_bytes() / 2 {
            end = end.min(self.offset + SHORT_RANGE_BYTES);
        }
        let permit = memory.acquire_many_owned(window_bytes(self.offset..end));
        self.window = permit.await.ok().map(|permit| (end, permit));
    }

    /// Receives the next piece, from the next holder when one fails.
    async fn receive(&mut self, wanted: &Wanted) -> Result<(), ReplicationError> {
        if self.ahead.is_none() {
            self.reserve_window(wanted).await;
        }
        let mut nodes = wanted
            .replication
            .nearest_first(&wanted.digest, &wanted.holders);
        nodes.splice(..0, self.ahead.as_ref().and_then(|ahead| ahead.neighbour));
        if let Some((node, bytes)) = self.source.take() {
            match self.receive_from(node, bytes, wanted).await {
                Ok(()) => return self.verify(node, wanted),
                Err(error) => note(node, wanted, &error),
            }
            // The others first; the sort is stable.
            nodes.sort_by_key(|&other| other == node);
        }
        for node in nodes {
            match self.begin(node, wanted).await {
                Ok(()) => return self.verify(node, wanted),
                Err(error) => note(node, wanted, &error),
            }
        }
        Err(ReplicationError::NoSource(wanted.digest))
    }

    async fn begin(&mut self, node: NodeId, wanted: &Wanted) -> Result<(), PeerError> {
        let mut part =
            BlobPart::of_holder(wanted.digest, self.offset..wanted.size_bytes, Flow::Paced);
        part.may_stripe = false;
        if let Some((end, _)) = &self.window {
            part.range.end = *end;
        }
        if let Some(ahead) = &self.ahead {
            (part.range.end, part.on_miss) = (ahead.end, OnMiss::Refuse);
        }
        let bytes = wanted
            .replication
            .fetch_from(node, part, wanted.size_bytes)
            .await?;
        self.receive_from(node, bytes, wanted).await
    }

    async fn receive_from(
        &mut self,
        node: NodeId,
        mut bytes: ByteStream,
        wanted: &Wanted,
    ) -> Result<(), PeerError> {
        let left = wanted.size_bytes - self.offset;
        if left == 0 {
            return Ok(());
        }
        let period = wanted.replication.options.fetch_stall_timeout;
        let piece = wanted
            .replication
            .while_link_moves(node, period, bytes.next())
            .await?;
        let piece = piece.transpose()?.unwrap_or_default();
        if piece.is_empty() || piece.len() as u64 > left {
            return Err(PeerError::Refused {
                node,
                reason: "blob size mismatch".into(),
            });
        }
        self.rest = piece;
        self.source = Some((node, bytes));
        Ok(())
    }

    /// Counts the piece into the digest; the last one is let through only when the whole is right.
    fn verify(&mut self, node: NodeId, wanted: &Wanted) -> Result<(), ReplicationError> {
        let Some(hasher) = &mut self.hasher else {
            return Ok(());
        };
        hasher.update(&self.rest);
        if self.offset + (self.rest.len() as u64) < wanted.size_bytes {
            return Ok(());
        }
        let actual = hasher.clone().finish();
        if actual == wanted.digest {
            return Ok(());
        }
        wanted.replication.suspect(node, wanted.digest);
        tracing::error!(digest = %wanted.digest, %actual, peer = %node, "fetched bytes are damaged");
        Err(ReplicationError::NoSource(wanted.digest))
    }
}

fn note(node: NodeId, wanted: &Wanted, error: &PeerError) {
    tracing::warn!(peer = %node, digest = %wanted.digest, %error, "failed to fetch a blob from a holder");
}
