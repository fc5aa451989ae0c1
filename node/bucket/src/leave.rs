//! Moves a cluster off its bucket. Repair copies the blobs to the nodes' disks, and the leader then removes the bucket
//! from each blob's holders.

use std::collections::BTreeMap;

use metadata::command::{Command, DropPlacement};
use metadata::entry::OPERATOR;
use metadata::ids::NodeId;
use metadata::placement::Topology;
use metadata::query::{self, BlobGroup};
use metadata::resource::{self, SINGLETON};

use crate::status::InUse;
use crate::{Bucket, BucketError, Result};

impl Bucket {
    /// Returns true if this cluster is a fenced clone, which would become writable again by leaving the bucket. Such a
    /// clone must stop its background jobs before it leaves, so this function fails if it cannot determine whether the
    /// cluster is fenced.
    pub async fn leaves_as_copy(&self) -> Result<bool> {
        self.barrier().await?;
        Ok(self.is_in_use() && !self.is_leaving() && self.is_fenced().await?)
    }

    /// Fails if the nodes lack space for the blobs that must still be copied from the bucket. `rooms` holds the free space
    /// of each node, in bytes. A node that is not listed is assumed to have enough room.
    pub fn require_room_to_leave(&self, rooms: &BTreeMap<NodeId, u64>) -> Result<()> {
        let (topology, groups) =
            self.look(|view| Ok((Topology::load(view)?, query::blob_groups(view)?)))?;
        match lacking_bytes(topology, groups, rooms) {
            0 => Ok(()),
            lacking => Err(BucketError::NoRoomToLeave(lacking)),
        }
    }

    /// Starts moving every blob from the bucket to the nodes' disks. If `leaves` is false, cancels the move.
    pub async fn leave(&self, leaves: bool) -> Result<()> {
        self.barrier().await?;
        if !self.is_in_use() && !self.is_leaving() {
            return Err(BucketError::NotInUse);
        }
        self.propose_as(OPERATOR, Command::LeaveBucket(leaves))
            .await?;
        self.check_now.notify_one();
        Ok(())
    }

    /// Returns true if the cluster is leaving the bucket or has already left it.
    pub fn is_leaving(&self) -> bool {
        self.look(query::cluster)
            .is_ok_and(|cluster| cluster.is_some_and(|cluster| cluster.leaves_bucket))
    }

    pub(crate) async fn finish_leaving(&self) -> Result<()> {
        if !self.log.is_leader()
            || !self.is_leaving()
            || !self.is_in_use()
            || self
                .look(|view| query::copies_on(view, NodeId::BUCKET))?
                .blobs
                > 0
        {
            return Ok(());
        }
        // The count above omits blobs that are scheduled for deletion. Remove the bucket from the holders of those
        // blobs too. Otherwise a push could revive such a blob with the bucket still listed as a holder.
        while let Some(digest) = self
            .look(|view| query::blobs_of_node(view, NodeId::BUCKET, None, 1))?
            .pop()
        {
            self.propose(Command::DropPlacement(DropPlacement {
                node: NodeId::BUCKET,
                digest,
            }))
            .await?;
        }
        // Delete the metadata in the bucket. Otherwise an empty node would restore an outdated registry from that
        // metadata. A fenced clone deletes nothing, because the metadata belongs to the original cluster.
        match self.compact_once().await {
            Ok(())
            | Err(
                BucketError::Fenced
                | BucketError::Foreign(_)
                | BucketError::Other(_)
                | BucketError::Ownerless,
            ) => {}
            Err(error) => return Err(error),
        }
        self.propose(resource::delete::<InUse>(SINGLETON, None))
            .await
            .map(drop)
    }
}

/// Returns the disk space, in bytes, that the nodes lack to store the required copies of the bucket's blobs. A node can
/// take at most one copy of each blob, so one large disk does not make up for a small disk.
fn lacking_bytes(
    mut topology: Topology,
    groups: Vec<BlobGroup>,
    rooms: &BTreeMap<NodeId, u64>,
) -> u64 {
    topology.leaves_bucket = true;
    let (mut needed, mut takable) = (0_u64, BTreeMap::<NodeId, u64>::new());
    for mut group in groups
        .into_iter()
        .filter(|group| group.holders.contains(&NodeId::BUCKET))
    {
        group.holders.retain(|node| *node != NodeId::BUCKET);
        needed += u64::from(topology.missing(&group.rules, &group.holders)) * group.held.bytes;
        for node in topology.lasting(&group.rules, &topology.up()) {
            if !group.holders.contains(&node) {
                *takable.entry(node).or_default() += group.held.bytes;
            }
        }
    }
    let room_of = |(node, bytes): (&NodeId, &u64)| *rooms.get(node).unwrap_or(bytes).min(bytes);
    needed.saturating_sub(takable.iter().map(room_of).sum())
}

#[cfg(test)]
mod tests {
    use metadata::placement::Standing;
    use metadata::record::BlobGroupRecord;

    use super::*;

    #[test]
    fn only_the_copies_that_are_left_to_make_need_room_and_each_needs_its_own_node() {
        for (copies, holder, rooms, expected) in [
            (3, None, [100, 100, 100], 0),
            (3, None, [1000, 1000, 60], 40),
            (2, None, [70, 70, 60], 0),
            (2, None, [1000, 20, 20], 60),
            (2, Some(NodeId(1)), [0, 50, 50], 0),
        ] {
            let mut topology = Topology::default();
            (topology.copies, topology.write_copies) = (copies, 1);
            topology
                .nodes
                .extend((1..=3).map(|node| (NodeId(node), Standing::default())));
            let group = BlobGroup {
                rules: vec![topology.rule_of(&oci::RepositoryName::parse("app").unwrap())],
                holders: holder.into_iter().chain([NodeId::BUCKET]).collect(),
                held: BlobGroupRecord {
                    blobs: 10,
                    bytes: 100,
                },
            };
            let rooms = (1..).map(NodeId).zip(rooms).collect();
            assert_eq!(
                lacking_bytes(topology, vec![group], &rooms),
                expected,
                "{rooms:?}"
            );
        }
    }
}
