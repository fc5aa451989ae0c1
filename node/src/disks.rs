//! This node's disks: what is on them, and how much room pushes have left.

use std::path::PathBuf;
use std::sync::Arc;

use proto::admin::{LocalUsage, NodeUsage};
use registry::Registry;
use storage::blob::{BlobStore as _, DirectoryBlobs, Room};
use storage::error::BlobError;

#[derive(Clone)]
pub(crate) struct Disks {
    pub(crate) blobs: Arc<DirectoryBlobs>,
    pub(crate) registry: Arc<Registry>,
    /// It may be a mount of its own.
    pub(crate) raft_directory: PathBuf,
}

impl Disks {
    fn cache_bytes(&self) -> u64 {
        self.registry.cache_status().map_or(0, |cache| cache.bytes)
    }

    /// That of the blobs comes first. The trash and the cache count as room there, because a push displaces them.
    pub(crate) async fn rooms(&self) -> Result<Vec<Room>, BlobError> {
        let mut rooms = self.blobs.rooms(self.raft_directory.clone()).await?;
        if let Some(first) = rooms.first_mut() {
            first.room_bytes += self.blobs.trash_usage().await?.bytes + self.cache_bytes();
        }
        Ok(rooms)
    }

    pub(crate) async fn usage(&self) -> Result<LocalUsage, BlobError> {
        let mut usage = LocalUsage {
            node: Some(NodeUsage {
                upload_bytes: self.blobs.staged_bytes().await?,
                cache_bytes: self.cache_bytes(),
                trash_bytes: self.blobs.trash_usage().await?.bytes,
                quarantine_bytes: self.blobs.quarantine_usage().await?.bytes,
                room_bytes: self.rooms().await?.first().map(|room| room.room_bytes),
                ..NodeUsage::default()
            }),
            ..LocalUsage::default()
        };
        for (repository, bytes) in self.registry.upload_sizes() {
            *usage.uploads.entry(repository.to_string()).or_default() += bytes;
        }
        Ok(usage)
    }
}
