//! Applies the disk space limits of `replication::cache` to uploads.

use async_trait::async_trait;
use bytesize::ByteSize;
use metadata::policy::{self, Quotas};
use oci::glob_matches;
use replication::cache::RefusedUploads;
use storage::blob::BlobHealth;

use crate::error::RegistryError;
use crate::sessions::Session;
use crate::{Registry, Result};

/// The minimum size of a chunk for which free space is checked in advance. Smaller chunks may take the free space below
/// `storage.min_free_bytes`, and the node then reports its disk as full.
const CHECKED_MIN_BYTES: u64 = 1 << 20;
/// An upload is checked against the quotas at this size, and then each time that it has grown by a step.
const QUOTA_FIRST_BYTES: u64 = 64 << 10;
const QUOTA_STEP_BYTES: u64 = 1 << 20;
/// Unfinished uploads may take this many bytes on top of twice the quota, so that a small quota does not refuse the
/// scanner's reports.
const QUOTA_SLACK_BYTES: u64 = 64 << 20;

/// Returns true if the upload was refused and has data on disk. Discarding such an upload frees space, and no client is
/// waiting for it.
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
        // If the session is locked, a request may have just resumed the upload, so do not discard it. The upload then
        // no longer counts as refused, and the caller calls this method again.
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
    /// Refuses an upload chunk of known length if the chunk cannot fit on this node's disk. This check runs before any
    /// of the chunk is written.
    pub(crate) async fn require_room_for(&self, length_bytes: u64) -> Result<()> {
        let cache = self.replication.cache();
        if length_bytes < CHECKED_MIN_BYTES || cache.can_make_room(length_bytes).await {
            Ok(())
        } else {
            Err(RegistryError::NoSpace)
        }
    }

    /// Refuses to let an upload grow by `added_bytes` if this node's unfinished uploads under one quota have taken
    /// twice that quota. The state machine checks the quota only when an upload is committed, and a client might never
    /// finish its upload.
    pub(crate) fn require_quota_for(&self, session: &Session, added_bytes: usize) -> Result<()> {
        let offset_bytes = session.offset_bytes();
        let step = |bytes: u64| (bytes + QUOTA_STEP_BYTES - QUOTA_FIRST_BYTES) / QUOTA_STEP_BYTES;
        if step(offset_bytes + added_bytes as u64) == step(offset_bytes) {
            return Ok(());
        }
        let quotas = self.look(|view| policy::matching::<Quotas>(view, &session.repository))?;
        for quota in quotas.value {
            let uploads = self.upload_sizes().into_iter();
            let covered = uploads.filter(|(name, _)| glob_matches(&quota.name, name.as_str()));
            let open_bytes: u64 = covered.map(|(_, bytes)| bytes).sum();
            if open_bytes.saturating_sub(QUOTA_SLACK_BYTES) / 2 > quota.body.limit_bytes {
                return Err(RegistryError::Denied(format!(
                    "the quota of {} is exceeded: unfinished uploads on this node take {}, which is more \
                     than twice the quota; retry once they have finished or expired",
                    quota.name,
                    ByteSize(open_bytes).display().iec()
                )));
            }
        }
        Ok(())
    }

    /// Returns the number of bytes that can be freed to make room for pushes, by deleting the trash, refused uploads
    /// and evictable cached blobs.
    pub async fn displaceable_bytes(&self) -> u64 {
        self.replication.cache().displaceable_bytes().await
    }

    /// Returns true if the disk would be too full for pushes even after deleting all the data that
    /// [`Registry::displaceable_bytes`] counts.
    pub async fn is_full(&self, health: BlobHealth) -> bool {
        if health != BlobHealth::Full {
            return false;
        }
        // If the disk is reported as full although it has enough free bytes, then either it has run out of inodes, or
        // the disk that holds the index is full. Deleting data to make room does not help in either case.
        let lacking_bytes = self.replication.cache().lacking_bytes(0).await;
        lacking_bytes == 0 || lacking_bytes > self.displaceable_bytes().await
    }
}
