//! Adds blobs to a blob directory and removes them. Each change holds the lock for the blob's digest.

use std::sync::Arc;

use metadata::ids::TicketId;
use metadata::log::{self, MetadataLog};
use oci::Digest;

use super::DirectoryBlobs;
use crate::blob::shelf::{Disposal, Shelf};
use crate::blob::spool::Spool;
use crate::blob::{StagedBlob, Unlink, unlink};
use crate::error::BlobError;

impl DirectoryBlobs {
    /// Durably stores a small blob that is staged in memory, with a single synced write to the local index. For large
    /// blobs, see `Shelf::commit_file`.
    pub(super) async fn commit_inline(
        &self,
        staged: &StagedBlob,
        digest: Digest,
        ticket: TicketId,
    ) -> Result<(), BlobError> {
        let body = staged.in_memory().ok_or(BlobError::Gone)?;
        let guard = self.shelf.locks.lock(&digest).await;
        self.shelf.disk.check_writable()?;
        if self.shelf.index.record(&digest)?.is_none() {
            return self
                .shelf
                .index
                .write(Shelf::inline_edit(&digest, ticket, body))
                .await;
        }
        self.blocking(move |shelf| {
            let _guard = guard;
            shelf.commit_again(&digest, ticket, body)
        })
        .await
    }

    /// Durably stores a staged file as the blob `digest`.
    pub(super) async fn commit_file(
        &self,
        staged: &mut StagedBlob,
        digest: Digest,
        ticket: TicketId,
    ) -> Result<(), BlobError> {
        let guard = self.shelf.locks.lock(&digest).await;
        let shelf = Arc::clone(&self.shelf);
        let commit = move |spool: &mut Spool| {
            let _guard = guard;
            shelf.commit_file(spool, &digest, ticket)
        };
        staged.run(commit).await
    }

    /// Removes a blob, unless `unlink::judge` finds that this node must keep it.
    pub(super) async fn remove_if_unneeded(
        &self,
        digest: Digest,
        log: &dyn MetadataLog,
        disposal: Disposal,
    ) -> Result<Unlink, BlobError> {
        let guard = self.shelf.locks.lock(&digest).await;
        let (record, pins) = self
            .blocking(move |shelf| Ok((shelf.index.record(&digest)?, shelf.index.pins(&digest)?)))
            .await?;
        let verdict = log::read(log, |view| {
            unlink::judge(view, log.node_id(), &digest, &pins)
        })?;
        self.blocking(move |shelf| {
            let _guard = guard;
            shelf.carry_out(&digest, record.as_ref(), &verdict, disposal)
        })
        .await
    }
}
