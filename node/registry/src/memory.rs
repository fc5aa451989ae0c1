//! Limits the total memory that a node uses to buffer requests and responses.
//!
//! Each kind of buffer has its own pool, so slow readers of large content cannot starve small requests. A request never
//! waits for a pool from which it already holds memory, so there is no deadlock.

mod chunks;

use std::collections::HashMap;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use oci::Digest;
use parking_lot::Mutex;
use storage::blob::CHUNK_BYTES;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use self::chunks::Chunks;
pub(crate) use self::chunks::Reader as ChunkReader;
use crate::Result;
use crate::error::RegistryError;
use crate::overload::Refusals;

/// A body up to this size counts as small, and takes its memory from the pools for small requests and responses.
pub const SMALL_BODY_BYTES: usize = 64 << 10;

/// The memory needed to parse, propose and apply a manifest is about this many times the manifest's size.
const PROCESSING_FACTOR: usize = 4;
/// Each JSON value of a manifest takes about this much more, however short it is.
const VALUE_BYTES: usize = 256;

/// The memory that an upload takes for its write batches and its streams to other nodes.
const UPLOAD_BYTES: usize = 2 << 20;

/// While a request waits for memory, one refusal is recorded each time this interval passes.
const LONG_WAIT: Duration = Duration::from_secs(3);

/// A part of the memory budget. Each semaphore permit stands for one KiB.
#[derive(Clone)]
struct Pool {
    free: Arc<Semaphore>,
    total: u32,
    /// Tracks the requests that were refused for lack of memory. All pools share this tracker.
    refusals: Refusals,
}

impl Pool {
    fn new(bytes: usize, refusals: &Refusals) -> Pool {
        let total = u32::try_from(bytes.div_ceil(1024)).unwrap_or(u32::MAX);
        Pool {
            free: Arc::new(Semaphore::new(total as usize)),
            total,
            refusals: refusals.clone(),
        }
    }

    fn refuse(&self) -> RegistryError {
        self.refusals.note();
        RegistryError::Overloaded
    }

    /// Returns the number of permits needed for `bytes`. A request larger than the whole pool takes all permits, so
    /// that it can still run on its own.
    fn permits(&self, bytes: usize) -> u32 {
        u32::try_from(bytes.div_ceil(1024)).map_or(self.total, |kib| kib.min(self.total))
    }

    fn try_reserve(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        let free = self.free.clone();
        free.try_acquire_many_owned(self.permits(bytes)).ok()
    }

    async fn reserve(&self, bytes: usize, deadline: Instant) -> Result<OwnedSemaphorePermit> {
        if let Some(permit) = self.try_reserve(bytes) {
            return Ok(permit);
        }
        let mut waiting = pin!(self.free.clone().acquire_many_owned(self.permits(bytes)));
        loop {
            let until = deadline.min(runtime::now() + LONG_WAIT);
            match tokio::time::timeout_at(until.into(), &mut waiting).await {
                Ok(Ok(permit)) => return Ok(permit),
                Err(_) if until < deadline => self.refusals.note(),
                Ok(Err(_)) | Err(_) => return Err(self.refuse()),
            }
        }
    }

    fn used_kib(&self) -> usize {
        self.total as usize - self.free.available_permits()
    }
}

/// A buffer that releases its memory reservation when its last clone is dropped. For a response, that happens once the
/// response has been sent.
struct Held<G> {
    bytes: Bytes,
    _guard: G,
}

impl<G> AsRef<[u8]> for Held<G> {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

fn held<G: Send + 'static>(bytes: Bytes, guard: G) -> Bytes {
    Bytes::from_owner(Held {
        bytes,
        _guard: guard,
    })
}

/// A reservation of memory, which is returned to the budget when this value is dropped.
#[derive(Default)]
pub struct Reservation {
    small: Option<OwnedSemaphorePermit>,
    large: Option<OwnedSemaphorePermit>,
}

impl Reservation {
    /// Ties the reservation to `bytes`, so that the memory stays reserved until the returned buffer and its clones are
    /// dropped.
    pub fn attach(self, bytes: Bytes) -> Bytes {
        held(bytes, self)
    }
}

/// The node-wide limit on memory for request and response buffers, divided into one pool for each kind of buffer.
pub struct MemoryBudget {
    small: Pool,
    /// The pool for small responses. It is separate from the pool for small requests, so that stalled pushes cannot
    /// block pulls.
    small_responses: Pool,
    /// The pool for large manifests and lists that are being received or sent.
    documents: Pool,
    processing: Pool,
    transfers: Pool,
    /// The pool for uploads that buffer their bytes or are being copied to other nodes. It has a size of its own.
    uploads: Pool,
    /// The cache of verified blob chunks. Its memory comes from the `transfers` pool.
    chunks: Chunks,
    /// The large manifests that are currently being sent. All requests for the same manifest share one buffer.
    shared: Mutex<HashMap<Digest, Weak<Bytes>>>,
}

impl MemoryBudget {
    /// Divides `total_bytes` among the pools, leaving [`MemoryBudget::read_buffer_bytes`] for the HTTP server.
    pub fn new(total_bytes: usize) -> MemoryBudget {
        let refusals = Refusals::default();
        let sixteenths = |count| Pool::new(total_bytes / 16 * count, &refusals);
        let transfers = sixteenths(6);
        MemoryBudget {
            small: Pool::new(total_bytes / 32, &refusals),
            small_responses: Pool::new(total_bytes / 32, &refusals),
            documents: sixteenths(4),
            processing: sixteenths(3),
            chunks: Chunks::new(transfers.clone()),
            transfers,
            uploads: Pool::new(total_bytes, &refusals),
            shared: Mutex::default(),
        }
    }

    pub(crate) fn with_uploads(self, bytes: usize) -> MemoryBudget {
        let uploads = Pool::new(bytes, self.refusals());
        MemoryBudget { uploads, ..self }
    }

    /// Reserves the memory of an upload that is still arriving. A quarter of the pool is left to finished uploads, so
    /// that slow clients cannot keep those from being copied.
    pub(crate) fn try_stream_upload(&self) -> Option<OwnedSemaphorePermit> {
        let wanted_kib = self.uploads.used_kib() + UPLOAD_BYTES / 1024;
        let has_spare = wanted_kib <= self.uploads.total as usize / 4 * 3;
        has_spare.then(|| self.uploads.try_reserve(UPLOAD_BYTES))?
    }

    /// Waits for the memory that is needed to copy a finished upload to other nodes.
    pub(crate) async fn copy_upload(
        &self,
        size_bytes: u64,
        deadline: Instant,
    ) -> Result<OwnedSemaphorePermit> {
        // Each of two streams holds the blob twice at most.
        let bytes = usize::try_from(size_bytes.saturating_mul(4)).unwrap_or(usize::MAX);
        self.uploads
            .reserve(bytes.min(UPLOAD_BYTES), deadline)
            .await
    }

    /// Returns the part of `total_bytes` that is set aside for the large read buffers of HTTP connections.
    pub fn read_buffer_bytes(total_bytes: usize) -> usize {
        total_bytes / 16 * 2
    }

    pub(crate) fn refusals(&self) -> &Refusals {
        &self.small.refusals
    }

    /// Returns the number of bytes currently reserved in all pools.
    pub fn used_bytes(&self) -> usize {
        let pools = [
            &self.small,
            &self.small_responses,
            &self.documents,
            &self.processing,
            &self.transfers,
        ];
        pools.map(Pool::used_kib).iter().sum::<usize>() * 1024
    }

    /// Grows the reservation for a request body that has reached `size_bytes` and may reach `limit_bytes`.
    ///
    /// A small body reserves only the bytes that have arrived. A large body reserves `limit_bytes` in one step, because
    /// several bodies with partial reservations could deadlock.
    ///
    /// # Errors
    /// Returns `Overloaded` if the memory is not available by `deadline`.
    pub async fn grow(
        &self,
        reservation: &mut Reservation,
        size_bytes: usize,
        limit_bytes: usize,
        deadline: Instant,
    ) -> Result<()> {
        if reservation.large.is_some() {
            return Ok(());
        }
        if size_bytes > SMALL_BODY_BYTES {
            reservation.small = None;
            reservation.large = Some(self.documents.reserve(limit_bytes, deadline).await?);
            return Ok(());
        }
        let reserved = reservation.small.as_ref();
        let reserved_bytes = reserved.map_or(0, |permit| permit.num_permits() * 1024);
        let more = size_bytes.saturating_sub(reserved_bytes);
        match &mut reservation.small {
            // Fail instead of waiting. Requests that hold some memory while they wait for more could deadlock.
            Some(permit) => {
                let more = self.small.try_reserve(more);
                permit.merge(more.ok_or_else(|| self.small.refuse())?);
            }
            none => *none = Some(self.small.reserve(more, deadline).await?),
        }
        Ok(())
    }

    /// Reserves memory for a response that has already been built. This never waits, because the response would occupy
    /// unaccounted memory in the meantime.
    ///
    /// # Errors
    /// Returns `Overloaded` if the pool is exhausted.
    pub fn hold(&self, bytes: Bytes) -> Result<Bytes> {
        let is_small = bytes.len() <= SMALL_BODY_BYTES;
        let pool = if is_small {
            &self.small_responses
        } else {
            &self.documents
        };
        let permit = pool.try_reserve(bytes.len());
        Ok(held(bytes, permit.ok_or_else(|| pool.refuse())?))
    }

    /// Reserves memory for parsing and committing a manifest. Returns `None` for a small manifest, which needs no
    /// additional reservation.
    pub(crate) async fn processing(
        &self,
        body: &[u8],
        deadline: Instant,
    ) -> Result<Option<OwnedSemaphorePermit>> {
        if body.len() <= SMALL_BODY_BYTES {
            return Ok(None);
        }
        // The number of commas approximates the number of JSON values, and needs no parser.
        let values = body.iter().filter(|byte| **byte == b',').count();
        let bytes = body.len() * PROCESSING_FACTOR + values * VALUE_BYTES;
        self.processing.reserve(bytes, deadline).await.map(Some)
    }

    /// Returns the body of a large manifest, sharing the buffer of another request if possible. Otherwise waits for
    /// memory and calls `load`.
    pub(crate) async fn share(
        &self,
        digest: Digest,
        size_bytes: usize,
        deadline: Instant,
        load: impl FnOnce() -> Result<Bytes>,
    ) -> Result<Bytes> {
        let find = || self.shared.lock().get(&digest).and_then(Weak::upgrade);
        let lend = |body: Arc<Bytes>| held(Bytes::clone(&body), body);
        if let Some(body) = find() {
            return Ok(lend(body));
        }
        let permit = self.documents.reserve(size_bytes, deadline).await?;
        if let Some(body) = find() {
            return Ok(lend(body));
        }
        let body = Arc::new(held(load()?, permit));
        let mut shared = self.shared.lock();
        shared.retain(|_, body| body.strong_count() > 0);
        shared.insert(digest, Arc::downgrade(&body));
        Ok(lend(body))
    }

    pub(crate) fn chunks_of(&self, digest: Digest) -> ChunkReader {
        self.chunks.reader(digest)
    }

    /// Reserves the minimum memory needed to start streaming a response of about `size_bytes`.
    pub(crate) async fn transfer(&self, size_bytes: usize, deadline: Instant) -> Result<Transfer> {
        let base = if size_bytes <= SMALL_BODY_BYTES {
            self.small_responses.reserve(size_bytes, deadline)
        } else {
            while self.transfers.free.available_permits() * 1024 < SMALL_BODY_BYTES
                && self.chunks.evict()
            {}
            self.transfers.reserve(SMALL_BODY_BYTES, deadline)
        };
        Ok(Transfer {
            base: Arc::new(base.await?),
            turn: Arc::new(Semaphore::new(1)),
            pool: self.transfers.clone(),
        })
    }
}

/// The memory reservation of a streamed response. It always covers one small buffer, so a response never runs out of
/// memory halfway. Larger buffers are allowed while more than half of the pool is free.
pub(crate) struct Transfer {
    pool: Pool,
    base: Arc<OwnedSemaphorePermit>,
    /// A single permit, which is held while the response's one guaranteed small buffer is in use.
    turn: Arc<Semaphore>,
}

/// The memory reserved for the next buffer of a [`Transfer`].
pub(crate) struct Allowance {
    pub(crate) max_bytes: usize,
    permit: Option<OwnedSemaphorePermit>,
    base: Arc<OwnedSemaphorePermit>,
}

impl Transfer {
    /// Reserves memory for the next buffer. If the pool has none to spare, waits until the previous small buffer has
    /// been sent to the client.
    pub(crate) async fn next(&self, wanted_bytes: usize) -> Allowance {
        let has_spare = self.pool.used_kib() < self.pool.total as usize / 2;
        let spare = has_spare.then(|| self.pool.try_reserve(wanted_bytes));
        let (max_bytes, permit) = match spare.flatten() {
            Some(permit) => (wanted_bytes, Some(permit)),
            None => (
                wanted_bytes.min(SMALL_BODY_BYTES),
                self.turn.clone().acquire_owned().await.ok(),
            ),
        };
        Allowance {
            max_bytes,
            permit,
            base: self.base.clone(),
        }
    }
}

impl Allowance {
    /// Ties the reservation to `bytes`, and releases the unused part if `bytes` is shorter than the reserved size.
    pub(crate) fn attach(mut self, bytes: Bytes) -> Bytes {
        let unused_kib = self
            .max_bytes
            .saturating_sub(bytes.len().next_multiple_of(CHUNK_BYTES))
            / 1024;
        if let Some(permit) = &mut self.permit {
            drop(permit.split(unused_kib));
        }
        held(bytes, (self.permit, self.base))
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use futures::FutureExt as _;
    use oci::Algorithm;

    use super::*;

    const MIB: usize = 1 << 20;

    fn zeros(size_bytes: usize) -> Bytes {
        vec![0; size_bytes].into()
    }

    #[tokio::test]
    async fn large_bodies_cannot_starve_small_ones() {
        let budget = MemoryBudget::new(16 * MIB);
        let large = budget.hold(zeros(4 * MIB)).unwrap();
        let mut waiting = Reservation::default();
        let refused = budget.grow(&mut waiting, MIB, MIB, runtime::now()).await;
        assert_matches!(refused, Err(RegistryError::Overloaded));
        let small = budget.hold(zeros(1024)).unwrap();
        assert_eq!(budget.used_bytes(), 4 * MIB + 1024);
        drop((large, small));
        assert_eq!(budget.used_bytes(), 0);
    }

    #[tokio::test]
    async fn stalled_small_pushes_cannot_starve_pulls() {
        let budget = MemoryBudget::new(16 * MIB);
        let mut stalled: [Reservation; 9] = Default::default();
        let mut admitted = 0;
        for body in &mut stalled {
            let grown = budget.grow(body, SMALL_BODY_BYTES, MIB, runtime::now());
            admitted += usize::from(grown.await.is_ok());
        }
        assert_eq!(admitted, 8);
        assert!(budget.hold(zeros(SMALL_BODY_BYTES)).is_ok());
    }

    #[tokio::test]
    async fn large_transfers_cannot_starve_small_ones() {
        let budget = MemoryBudget::new(16 * MIB);
        let mut stalled = Vec::new();
        while let Ok(transfer) = budget.transfer(MIB, runtime::now()).await {
            stalled.push(transfer);
        }
        assert!(budget.transfer(1024, runtime::now()).await.is_ok());
    }

    #[tokio::test]
    async fn readers_of_one_manifest_share_a_copy() {
        let budget = MemoryBudget::new(16 * MIB);
        let digest = Digest::of(Algorithm::Sha256, b"");
        let mut readers = Vec::new();
        for _ in 0..10 {
            let body = budget.share(digest, 3 * MIB, runtime::now(), || Ok(zeros(3 * MIB)));
            readers.push(body.await.unwrap());
        }
        assert_eq!(budget.used_bytes(), 3 * MIB);
        drop(readers);
        assert_eq!(budget.used_bytes(), 0);
    }

    #[tokio::test]
    async fn a_stalled_transfer_is_held_to_one_small_piece() {
        let budget = MemoryBudget::new(16 * MIB);
        let transfer = budget.transfer(usize::MAX, runtime::now()).await.unwrap();
        let mut pieces = Vec::new();
        while let Some(allowance) = transfer.next(MIB).now_or_never() {
            pieces.push(allowance);
        }
        let sizes: Vec<usize> = pieces.iter().map(|piece| piece.max_bytes).collect();
        assert_eq!(sizes, [MIB, MIB, MIB, SMALL_BODY_BYTES]);
        pieces.pop();
        assert_eq!(transfer.next(MIB).await.max_bytes, SMALL_BODY_BYTES);
    }
}
