//! Leaving the bucket. Repair copies the blobs to the disks, and the leader then stops counting their objects.

use metadata::command::{Command, DropPlacement};
use metadata::entry::OPERATOR;
use metadata::ids::NodeId;
use metadata::query;
use metadata::resource::{self, SINGLETON};

use crate::status::InUse;
use crate::{Bucket, BucketError, Result};

impl Bucket {
    /// Whether leaving would lift a fence. It fails while that is unknown, since a copy must first stop its jobs.
    pub async fn leaves_as_copy(&self) -> Result<bool> {
        self.barrier().await?;
        Ok(self.is_in_use() && !self.is_leaving() && self.is_fenced().await?)
    }

    /// Starts moving every blob to the disks, or takes that back.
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

    /// Also once it has left.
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
        // Condemned blobs are in no group, and a push would bring one back with its holders.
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
        // Removes the journal, which an empty node would take for the registry. A fenced copy leaves it to the original.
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
