//! Applies the rule for disk space, which `replication::cache` defines, to uploads.

use async_trait::async_trait;
use replication::cache::RefusedUploads;
use storage::blob::BlobHealth;

use crate::error::RegistryError;
use crate::sessions::Session;
use crate::{Registry, Result};

/// The minimum size of a chunk for which free space is checked in advance. Smaller chunks may take the free space below
/// `storage.min_free_bytes`, and the node then reports its disk as full.
const CHECKED_MIN_BYTES: u64 = 1 << 20;

/// Returns true if discarding the upload frees space, and no client is waiting for it.
fn is_displaceable(session: &Session) -> bool {
    session.offset_bytes() > 0 && session.is_refused()
}

#[async_trait]
impl RefusedUploads for Registry {
    fn bytes(&self) -> u64 {
        let sessions = self.sessions.all().into_iter();
        let refused = sessions.filter(|session| is_displaceable(session));
        refused.map(|session| session.offset_bytes()).sum()
    }

    async fn discard_one(&self) -> bool {
        let sessions = self.sessions.all().into_iter();
        let refused = sessions.filter(|session| is_displaceable(session));
        let Some(session) = refused.max_by_key(|session| session.silence()) else {
            return false;
        };
        // A request may have resumed the upload just now. It is then no longer refused, and the caller asks again.
        if let Ok(mut writer) = session.lock() {
            tracing::info!(
                repository = %session.repository,
                bytes = session.offset_bytes(),
                "discarding a refused upload to make room"
            );
            self.give_up(&session, &mut writer).await;
        }
        true
    }
}

impl Registry {
    /// Refuses a chunk of known length that cannot fit on this node's disk, before any of it is written.
    pub(crate) async fn require_room_for(&self, length_bytes: u64) -> Result<()> {
        let cache = self.replication.cache();
        if length_bytes < CHECKED_MIN_BYTES || cache.can_make_room(length_bytes).await {
            Ok(())
        } else {
            Err(RegistryError::NoSpace)
        }
    }

    /// Returns the disk space that pushes can free: the trash, refused uploads, and evictable cached blobs.
    pub async fn displaceable_bytes(&self) -> u64 {
        self.replication.cache().displaceable_bytes().await
    }

    /// Returns true if the disk would be too full for pushes even after all displaceable data was deleted.
    pub async fn is_full(&self, health: BlobHealth) -> bool {
        if health != BlobHealth::Full {
            return false;
        }
        // If the disk is full although it has enough free bytes, it has run out of inodes or the index's disk is full.
        // Displacing data does not help in either case.
        let lacking_bytes = self.replication.cache().lacking_bytes(0).await;
        lacking_bytes == 0 || lacking_bytes > self.displaceable_bytes().await
    }
}
