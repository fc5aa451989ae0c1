//! Frees disk space for incoming data. It deletes ("displaces") the trash first, then refused uploads, and then cached
//! blobs that no `Hold` protects from eviction. Data that can be displaced counts as free space.

use std::sync::{Arc, Weak};
use std::time::SystemTime;

use async_trait::async_trait;

use super::{Cache, Place};

/// While a blob is being received, disk space is freed for it each time it has grown by this many bytes.
const APPEND_STEP_BYTES: u64 = 1 << 20;
/// How much disk space is freed in advance for a blob that is being received. It covers the next `APPEND_STEP_BYTES`,
/// plus the received bytes that are still in memory.
const LOOKAHEAD_BYTES: u64 = 3 * APPEND_STEP_BYTES;
const TRASH_FILES_AT_ONCE: usize = 1000;

/// The uploads that were refused for lack of disk space and have not been resumed. Most clients never cancel such an
/// upload.
#[async_trait]
pub trait RefusedUploads: Send + Sync {
    /// Returns the disk space that these uploads take.
    fn bytes(&self) -> u64;
    /// Discards one of these uploads. Returns false if there is none.
    async fn discard_one(&self) -> bool;
}

impl Cache {
    /// Registers the refused uploads, so that they can be deleted to make room for incoming data. Only the first call
    /// has an effect.
    pub fn displace(&self, uploads: Weak<dyn RefusedUploads>) {
        self.refused_uploads.get_or_init(|| uploads);
    }

    fn refused_uploads(&self) -> Option<Arc<dyn RefusedUploads>> {
        self.refused_uploads.get()?.upgrade()
    }

    /// Returns the size of the data that can be deleted to make room for incoming data.
    pub async fn displaceable_bytes(&self) -> u64 {
        let trash = self.blobs.trash_usage().await.unwrap_or_default();
        let cached = self.order.get().map(|order| order.lock().evictable_bytes());
        let refused = self.refused_uploads().map(|uploads| uploads.bytes());
        trash.bytes + cached.unwrap_or(0) + refused.unwrap_or(0)
    }

    /// Returns true if `size_bytes` bytes would fit on the disk after all data that can be displaced has been deleted.
    /// Also returns true if the free space cannot be determined, because the write then reports the error.
    pub async fn can_make_room(&self, size_bytes: u64) -> bool {
        let lacking_bytes = self.lacking_bytes(size_bytes).await;
        lacking_bytes == 0 || lacking_bytes <= self.displaceable_bytes().await
    }

    /// Returns how many bytes must be deleted before another `size_bytes` bytes fit on the disk.
    pub async fn lacking_bytes(&self, size_bytes: u64) -> u64 {
        if self.blobs.has_ample_room(size_bytes) {
            return 0;
        }
        self.blobs.usage().await.map_or(0, |disk| {
            let needed_bytes = size_bytes.saturating_add(disk.min_free_bytes);
            needed_bytes.saturating_sub(disk.free_bytes)
        })
    }

    /// Deletes displaceable data until `size_bytes` bytes fit on the disk. If deleting all such data would not be
    /// enough, nothing is deleted.
    pub async fn make_room_on_disk(&self, size_bytes: u64) {
        if !self.is_short_of(size_bytes).await || !self.can_make_room(size_bytes).await {
            return;
        }
        // `empty_trash` has its own target for free space, which is far more than uploads need. Passing `UNIX_EPOCH` as
        // the cutoff means that no file counts as expired, so this call deletes files only to free space.
        let emptied = self
            .blobs
            .empty_trash(SystemTime::UNIX_EPOCH, TRASH_FILES_AT_ONCE);
        if let Err(error) = emptied.await {
            tracing::warn!(%error, "failed to empty the trash");
        }
        if let Some(uploads) = self.refused_uploads() {
            while self.is_short_of(size_bytes).await && uploads.discard_one().await {}
        }
        if let Some(order) = self.order.get() {
            let _turn = self.turn.lock().await;
            self.evict_until_fits(order, size_bytes, Place::Disk).await;
        }
    }

    /// Like [`Cache::make_room_on_disk`], but for bytes that are about to be appended to a blob at `offset_bytes`. The
    /// free space is checked only once for each MiB that is appended.
    pub async fn make_room_to_append(&self, offset_bytes: u64, added_bytes: usize) {
        let added_bytes = added_bytes as u64;
        if offset_bytes == 0 {
            self.make_room_on_disk(added_bytes).await;
        } else if offset_bytes % APPEND_STEP_BYTES + added_bytes >= APPEND_STEP_BYTES {
            self.make_room_on_disk(added_bytes + LOOKAHEAD_BYTES).await;
        }
    }

    /// Returns true if data must be deleted before `size_bytes` bytes fit on the disk. A node with cached blobs reaches
    /// this point earlier, because the cache keeps a part of the disk free.
    async fn is_short_of(&self, size_bytes: u64) -> bool {
        match self.order.get().filter(|order| order.lock().len() > 0) {
            Some(order) => !self.fits(order, size_bytes, Place::Disk).await,
            None => self.lacking_bytes(size_bytes).await > 0,
        }
    }
}
