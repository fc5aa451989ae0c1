//! What an edge keeps of the blobs that are read or pushed through it, and a holder of those that its region has no copy of.
//!
//! **These copies count for nothing.** The state does not know of them. Each is committed under a ticket that was never
//! open, so the unlink rule (protocols.md section 6.2) lets go of it at any moment; it goes when room is needed, when the
//! state does not know the blob any more, or when it is found damaged. Other nodes of the region may read them.
//!
//! Whether this node is an edge, the state says: one that is configured as an edge and still has copies that count goes on
//! as before until it has given them away.

mod hold;
mod order;
mod space;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use metadata::ids::NodeId;
use metadata::log::{self, MetadataLog};
use metadata::placement::{Domain, Topology};
use metadata::profile::BlobDuty;
use metadata::query;
use metadata::view::ViewError;
use oci::Digest;
use parking_lot::Mutex;
use runtime::{Job, Shutdown};
use storage::blob::{BlobStore, Unlink};
use storage::error::BlobError;
use tokio::sync::OnceCell;

use crate::state;

pub use self::hold::{Hold, Pause};
use self::order::Order;
pub use self::order::Rank;
pub use self::space::RefusedUploads;

/// The note that tells in which order blobs were used.
const NOTE: &str = "cache";
/// How often it is written, if anything was used.
const SAVE_INTERVAL: Duration = Duration::from_secs(60);
/// How long the cluster may take to confirm the state of this node.
const ANSWER_TIME: Duration = Duration::from_secs(10);
/// Blobs listed at once when a node starts.
const PAGE: usize = 4_096;
/// An edge leaves this part of its disk free, besides what uploads must leave: the logs grow without asking for room, and
/// transfers that begin together each find the same room.
const FREE_PART: u64 = 100;
/// A holder leaves more: its disk is for copies that count.
const HOLDER_FREE_PART: u64 = 10;
/// How often the cache looks whether others have filled the disk.
const TEND_INTERVAL: Duration = Duration::from_secs(1);

/// The cache of this node. A witness has none, nor has a holder with one region and no bucket.
pub struct Cache {
    log: Arc<dyn MetadataLog>,
    blobs: Arc<dyn BlobStore>,
    max_bytes: u64,
    /// A node that holds copies caches, too: what is in the bucket.
    has_bucket: bool,
    /// See [`FREE_PART`].
    free_part: AtomicU64,
    /// Known once this process has seen a state that is not older than any it acted on before it was started.
    order: OnceCell<Mutex<Order>>,
    /// Held by who makes room, until it is used.
    turn: tokio::sync::Mutex<()>,
    refused_uploads: OnceLock<Weak<dyn RefusedUploads>>,
    hits: AtomicU64,
    misses: AtomicU64,
    evictions: AtomicU64,
}

/// How a cache does. Counted since the start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CacheStatus {
    /// Blobs in it.
    pub blobs: u64,
    /// Their bytes.
    pub bytes: u64,
    /// The most it may have.
    pub max_bytes: u64,
    /// Reads of blobs that were here.
    pub hits: u64,
    /// Reads of blobs that had to come from another node.
    pub misses: u64,
    /// Blobs that made room for others.
    pub evictions: u64,
}

/// Room for one blob. Nobody else gets any before it is used or dropped.
pub(crate) struct Room<'a> {
    order: &'a Mutex<Order>,
    _turn: tokio::sync::MutexGuard<'a, ()>,
}

impl Room<'_> {
    pub(crate) fn fill(self, digest: &Digest, size_bytes: u64) {
        self.order.lock().add(*digest, size_bytes);
    }
}

/// Where room is needed.
#[derive(Clone, Copy)]
enum Place {
    Cache,
    Disk,
}

impl Cache {
    pub(crate) fn new(
        log: Arc<dyn MetadataLog>,
        blobs: Arc<dyn BlobStore>,
        max_bytes: u64,
    ) -> Cache {
        Cache {
            log,
            blobs,
            max_bytes,
            has_bucket: false,
            free_part: AtomicU64::new(FREE_PART),
            order: OnceCell::new(),
            turn: tokio::sync::Mutex::default(),
            refused_uploads: OnceLock::new(),
            hits: AtomicU64::new(0),
            misses: AtomicU64::new(0),
            evictions: AtomicU64::new(0),
        }
    }

    pub(crate) fn of_bucket(self, has_bucket: bool) -> Cache {
        Cache { has_bucket, ..self }
    }

    /// Learns what is here, and remembers now and then in which order it was used, until `work` closes.
    pub(crate) async fn tend(&self, work: &Shutdown) {
        if self.max_bytes == 0 {
            return;
        }
        let mut job = Job::new(work, "cache", "maintain the cache", TEND_INTERVAL);
        let mut saved = tokio::time::Instant::now();
        let rounds = async {
            loop {
                let round = async {
                    if let Some(order) = self.order.get() {
                        let now_ms = self.log_time_ms();
                        order.lock().now_ms = now_ms;
                    }
                    // It may have been given less room since it was filled.
                    drop(self.make_room(0).await);
                    if saved.elapsed() >= SAVE_INTERVAL {
                        saved = tokio::time::Instant::now();
                        self.save().await;
                    }
                };
                job.observe(round).await;
            }
        };
        work.token().run_until_cancelled(rounds).await;
        self.save().await;
    }

    /// Whether this node keeps what is read through it.
    pub async fn is_open(&self) -> bool {
        self.order().await.is_some()
    }

    /// Whether so many bytes fit, however much has to go for them.
    pub fn could_hold(&self, size_bytes: u64) -> bool {
        size_bytes <= self.max_bytes
    }

    /// Whether so many bytes fit without an eviction.
    pub async fn has_room(&self, size_bytes: u64) -> bool {
        let Some(order) = self.order.get() else {
            return false;
        };
        self.fits(order, size_bytes, Place::Cache).await
            && self.fits(order, size_bytes, Place::Disk).await
    }

    /// How it does; `None` on a node that is no edge.
    pub fn status(&self) -> Option<CacheStatus> {
        let order = self.order.get()?.lock();
        let count = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        Some(CacheStatus {
            blobs: order.len() as u64,
            bytes: order.bytes(),
            max_bytes: self.max_bytes,
            hits: count(&self.hits),
            misses: count(&self.misses),
            evictions: count(&self.evictions),
        })
    }

    /// A client reads a blob, which was here or not.
    pub fn note_read(&self, digest: &Digest, is_here: bool) {
        let counter = if is_here { &self.hits } else { &self.misses };
        counter.fetch_add(1, Ordering::Relaxed);
        self.touch(digest);
    }

    /// Whether the blob is in the cache.
    pub fn contains(&self, digest: &Digest) -> bool {
        self.order
            .get()
            .is_some_and(|order| order.lock().contains(digest))
    }

    /// Makes a blob the last to be evicted.
    pub fn touch(&self, digest: &Digest) {
        if let Some(order) = self.order.get() {
            order.lock().touch(digest);
        }
    }

    /// Whether a copy on this node stays although it does not count: this is an edge, the state knows the blob, and it
    /// fits. One that is new here, because it was pushed through this node, is one of the cache from now on.
    ///
    /// # Errors
    /// The state or the disk cannot be read.
    pub async fn keeps(&self, digest: &Digest) -> Result<bool, BlobError> {
        if !self.wants(digest)? {
            return Ok(false);
        }
        let (Some(stat), Some(order)) = (self.blobs.stat(digest).await?, self.order().await) else {
            return Ok(true);
        };
        if order.lock().contains(digest) {
            return Ok(true);
        }
        let room = self.make_room(stat.size_bytes).await;
        let has_room = room.is_some();
        if let Some(room) = room {
            room.fill(digest, stat.size_bytes);
        }
        Ok(has_room)
    }

    /// Removes a blob of this node, unless its copy counts or an open ticket protects it.
    ///
    /// # Errors
    /// The state or the disk cannot be read or written.
    pub async fn unlink(&self, digest: &Digest) -> Result<Unlink, BlobError> {
        let unlink = self.blobs.unlink_if_unneeded(digest, &*self.log).await?;
        Ok(self.note_unlink(digest, unlink))
    }

    fn note_unlink(&self, digest: &Digest, unlink: Unlink) -> Unlink {
        if let (Unlink::Removed | Unlink::Absent, Some(order)) = (unlink, self.order.get()) {
            order.lock().remove(digest);
        }
        unlink
    }

    /// Whether a blob that arrives is to be kept: the state knows it, it may be in this region, and it comes from far away.
    pub(crate) fn wants(&self, digest: &Digest) -> Result<bool, ViewError> {
        if self.max_bytes == 0 {
            return Ok(false);
        }
        let known = log::read(&*self.log, |view| query::blob(view, digest))?;
        let Some(blob) = known.filter(|blob| self.could_hold(blob.size_bytes)) else {
            return Ok(false);
        };
        let is_cacheable = match duty(&*self.log)? {
            BlobDuty::Cache => true,
            BlobDuty::Hold if blob.holders.contains(&self.log.node_id()) => false,
            BlobDuty::Hold => {
                blob.holders.contains(&NodeId::BUCKET)
                    || is_far(
                        &log::read(&*self.log, Topology::load)?,
                        self.log.node_id(),
                        &blob.holders,
                    )
            }
            BlobDuty::None => false,
        };
        Ok(is_cacheable && state::may_store(&*self.log, digest)?)
    }

    /// Evicts what was used least recently until so many bytes more fit; `None` when they cannot.
    pub(crate) async fn make_room(&self, size_bytes: u64) -> Option<Room<'_>> {
        let order = self.order().await.filter(|_| self.could_hold(size_bytes))?;
        let turn = self.turn.lock().await;
        let is_holder = self.free_part.load(Ordering::Relaxed) == HOLDER_FREE_PART;
        // The bytes are on the disk by now.
        let has_room = (!is_holder || self.evict_until_fits(order, 0, Place::Disk).await)
            && self.evict_until_fits(order, size_bytes, Place::Cache).await;
        has_room.then_some(Room { order, _turn: turn })
    }

    /// Whether the disk would take so many bytes with an empty cache. True while that is not known.
    pub async fn could_fit_on_disk(&self, size_bytes: u64) -> bool {
        let Some(order) = self.order.get() else {
            return true;
        };
        self.blobs.usage().await.is_ok_and(|disk| {
            let cached_bytes = order.lock().bytes();
            disk.free_bytes.saturating_add(cached_bytes)
                >= size_bytes.saturating_add(disk.min_free_bytes)
        })
    }

    async fn evict_until_fits(&self, order: &Mutex<Order>, size_bytes: u64, place: Place) -> bool {
        // Each is tried once: those that an upload needs stay.
        let candidates = order.lock().len();
        for _ in 0..candidates {
            if self.fits(order, size_bytes, place).await {
                return true;
            }
            let Some(oldest) = order.lock().oldest() else {
                break;
            };
            let evicted = self.blobs.evict(&oldest, &*self.log).await;
            match evicted.map(|unlink| self.note_unlink(&oldest, unlink)) {
                Ok(Unlink::Removed) => _ = self.evictions.fetch_add(1, Ordering::Relaxed),
                Ok(Unlink::Absent) => {}
                // Repair has made a counted copy of it.
                Ok(Unlink::Needed) if self.is_counted(&oldest).unwrap_or(false) => {
                    order.lock().remove(&oldest)
                }
                Ok(Unlink::Needed) => order.lock().touch(&oldest),
                Err(error) => {
                    tracing::warn!(digest = %oldest, %error, "failed to evict a cached blob");
                    return false;
                }
            }
        }
        self.fits(order, size_bytes, place).await
    }

    async fn fits(&self, order: &Mutex<Order>, size_bytes: u64, place: Place) -> bool {
        match place {
            Place::Cache => order.lock().bytes().saturating_add(size_bytes) <= self.max_bytes,
            Place::Disk => match self.blobs.usage().await {
                Ok(disk) => {
                    let spare_bytes = disk.total_bytes / self.free_part.load(Ordering::Relaxed);
                    let left_bytes = disk.min_free_bytes.saturating_add(spare_bytes);
                    disk.free_bytes >= size_bytes.saturating_add(left_bytes)
                }
                // Whoever writes the bytes hears of it.
                Err(_) => true,
            },
        }
    }

    /// What is here, the least recently used first; `None` on a node that is no edge, or does not know yet.
    async fn order(&self) -> Option<&Mutex<Order>> {
        if self.max_bytes == 0 {
            return None;
        }
        let free_part = match duty(&*self.log).ok()? {
            BlobDuty::Cache => FREE_PART,
            BlobDuty::Hold if self.has_bucket => FREE_PART,
            BlobDuty::Hold if self.order.initialized() || self.has_other_regions().ok()? => {
                HOLDER_FREE_PART
            }
            BlobDuty::Hold | BlobDuty::None => return None,
        };
        self.free_part.store(free_part, Ordering::Relaxed);
        let known = self.order.get_or_try_init(|| async {
            // All of them would be taken for cached ones, and evicted.
            if self.blobs.awaits_offer().await.map_err(drop)? {
                return Err(());
            }
            // After a power cut the state may be older than what this node did with its blobs.
            let confirmed = self.log.barrier(runtime::now() + ANSWER_TIME).await;
            confirmed.map_err(
                |error| tracing::debug!(%error, "caching postponed until this node has caught up"),
            )?;
            let loaded = self.load().await;
            loaded.map_err(|error| tracing::warn!(%error, "failed to list cached blobs"))
        });
        known.await.ok()
    }

    fn log_time_ms(&self) -> u64 {
        log::read(&*self.log, query::time).map_or(0, |(time, _)| time.0)
    }

    fn has_other_regions(&self) -> Result<bool, ViewError> {
        Ok(log::read(&*self.log, Topology::load)?.regions().len() > 1)
    }

    fn is_counted(&self, digest: &Digest) -> Result<bool, ViewError> {
        Ok(state::holders(&*self.log, digest)?.contains(&self.log.node_id()))
    }

    async fn load(&self) -> Result<Mutex<Order>, BlobError> {
        let mut order = Order::default();
        let mut after = None;
        loop {
            let page = self.blobs.list(after.as_ref(), PAGE).await?;
            for stat in &page {
                if !self.is_counted(&stat.digest)? {
                    order.add(stat.digest, stat.size_bytes);
                }
            }
            match page.last() {
                Some(last) => after = Some(last.digest),
                None => break,
            }
        }
        order.now_ms = self.log_time_ms();
        if let Some(note) = self.blobs.note(NOTE).await? {
            order.recall(&note);
        }
        tracing::info!(
            blobs = order.len(),
            bytes = order.bytes(),
            "this node caches blobs"
        );
        Ok(Mutex::new(order))
    }

    async fn save(&self) {
        let note = self.order.get().and_then(|order| order.lock().note());
        if let Some(note) = note
            && let Err(error) = self.blobs.save_note(NOTE, note).await
        {
            tracing::warn!(%error, "failed to save the LRU order of the cache");
        }
    }
}

/// Whether every copy is across a long link from `me`, a holder that stays.
fn is_far(topology: &Topology, me: NodeId, holders: &[NodeId]) -> bool {
    let own = topology.nodes.get(&me).filter(|own| !own.state.is_draining);
    let Some(region) = own.and_then(|own| Domain::region_of(&own.profile)) else {
        return false;
    };
    let present = topology.present(holders);
    topology.regions().len() > 1 && topology.remaining(&present, region).len() == present.len()
}

/// What this node does with blobs, as the state has it. A node that is not registered holds them.
pub(crate) fn duty(log: &dyn MetadataLog) -> Result<BlobDuty, ViewError> {
    let me = log::read(log, |view| query::node(view, log.node_id()))?;
    Ok(me.map(|me| me.profile.blobs).unwrap_or_default())
}

#[cfg(test)]
mod tests;
