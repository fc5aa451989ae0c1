//! Moves a cluster off its bucket. Repair copies the blobs to the nodes' disks, and the leader then removes the bucket
//! from each blob's holders.

use metadata::command::{Command, DropPlacement};
use metadata::entry::OPERATOR;
use metadata::ids::NodeId;
use metadata::query;
use metadata::resource::{self, SINGLETON};

use crate::status::InUse;
use crate::{Bucket, BucketError, Result};

impl Bucket {
    /// Returns true if this cluster is a fenced clone, so that leaving the bucket would make it writable again. Fails
    /// if that cannot be determined, because a clone must stop its background jobs before it leaves.
    pub async fn leaves_as_copy(&self) -> Result<bool> {
        self.barrier().await?;
        Ok(self.is_in_use() && !self.is_leaving() && self.is_fenced().await?)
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
        // The count above omits blobs that are scheduled for deletion. Remove the bucket from their holders too,
        // because a push would revive such a blob with its old holders.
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
        // Delete the metadata in the bucket, or an empty node would restore an outdated registry from it. A fenced
        // clone leaves the metadata alone, because it belongs to the original cluster.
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
