//! Reports this node's disk usage, and how much space is left for pushes.

use std::path::PathBuf;
use std::sync::Arc;

use bytesize::ByteSize;
use metadata::ids::NodeId;
use proto::admin::{LocalUsage, NodeUsage};
use registry::Registry;
use storage::blob::{BlobStore, Room};
use storage::error::BlobError;

/// The fraction of free space below which `clusterctl health` warns. The alert `ArgosyDiskSpaceLow` has the same
/// threshold.
const LOW_ROOM: f64 = 0.1;

/// Returns the fraction of a file system's bytes or inodes that is still available, whichever is smaller.
pub(crate) fn share_left(room: &Room) -> f64 {
    let share = |left: u64, all: u64| {
        if all == 0 {
            1.0
        } else {
            left as f64 / all as f64
        }
    };
    share(room.room_bytes, room.capacity_bytes).min(share(room.inodes.1, room.inodes.0))
}

fn warning(node: NodeId, room: &Room) -> Option<String> {
    (share_left(room) < LOW_ROOM).then(|| {
        let left = if room.inodes.1 < room.inodes.0 / 10 {
            input::counted(room.inodes.1, "inode")
        } else {
            ByteSize(room.room_bytes).display().iec().to_string()
        };
        let directory = room.directory.display();
        format!("node {node} is short of disk space: {directory} has {left} left for pushes; see `clusterctl usage`")
    })
}

#[derive(Clone)]
pub(crate) struct Disks {
    pub(crate) blobs: Arc<dyn BlobStore>,
    pub(crate) registry: Arc<Registry>,
    /// The directory of the Raft log, which may be on a different file system than the blobs.
    pub(crate) raft_directory: PathBuf,
}

impl Disks {
    fn cache_bytes(&self) -> u64 {
        self.registry.cache_status().map_or(0, |cache| cache.bytes)
    }

    /// Returns the available space of each data file system, starting with the file system of the blobs. Data that can
    /// be deleted to make room for a push, such as the trash and cached blobs, counts as available space.
    pub(crate) async fn rooms(&self) -> Result<Vec<Room>, BlobError> {
        let mut rooms = self.blobs.rooms(self.raft_directory.clone()).await?;
        if let Some(first) = rooms.first_mut() {
            first.room_bytes += self.registry.displaceable_bytes().await;
        }
        Ok(rooms)
    }

    /// Returns a warning for each file system that is low on space. Disk errors are ignored here, because the readiness
    /// check reports them.
    pub(crate) async fn warnings(&self, node: NodeId) -> Vec<String> {
        let rooms = self.rooms().await.unwrap_or_default();
        Vec::from_iter(rooms.iter().filter_map(|room| warning(node, room)))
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
        // Cap the sizes at the bytes actually on disk, because an upload's size includes data that was received but
        // could not be written.
        let mut on_disk = usage.node.map_or(0, |node| node.upload_bytes);
        for (repository, bytes) in self.registry.upload_sizes() {
            let bytes = bytes.min(on_disk);
            on_disk -= bytes;
            *usage.uploads.entry(repository.to_string()).or_default() += bytes;
        }
        Ok(usage)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_tenth_of_the_bytes_or_inodes_warns() {
        for (room_bytes, inodes, left) in [
            (100, (0, 0), None),
            (99, (1000, 1000), Some("99 B")),
            (900, (1000, 99), Some("99 inodes")),
        ] {
            let room = Room {
                directory: "/data".into(),
                capacity_bytes: 1000,
                room_bytes,
                inodes,
            };
            let said = warning(NodeId(2), &room);
            assert_eq!(said.is_some(), left.is_some(), "{said:?}");
            assert!(
                said.zip(left)
                    .is_none_or(|(said, left)| said.contains(left))
            );
        }
    }
}
