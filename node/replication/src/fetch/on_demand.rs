//! Copies a blob to this node while a manifest push is waiting for that copy. The transfer is not rate limited, and
//! does not queue behind repairs.

use std::sync::Arc;
use std::time::Duration;

use futures::stream;
use metadata::command::Placement;
use metadata::ids::{LogIndex, NodeId};
use metadata::{log, query};
use oci::Digest;

use super::transfer::Purpose;
use crate::Replication;
use crate::error::{PeerError, ReplicationError};
use crate::peers::CopyProgress;

const REPORT_INTERVAL: Duration = Duration::from_secs(1);

impl Replication {
    /// Copies the blob to this node in a separate task, and returns a stream of its progress. The copy continues if the
    /// stream is dropped.
    pub(crate) fn copy_on_demand(
        self: &Arc<Self>,
        digest: Digest,
        revision: LogIndex,
    ) -> CopyProgress {
        let (replication, node) = (self.clone(), self.log.node_id());
        let copy = async move { replication.copy_now(digest, revision).await };
        let task = self
            .shutdown
            .spawn("copy a blob that a manifest push needs", copy);
        Box::pin(stream::try_unfold(
            (self.clone(), task),
            move |(replication, mut task)| async move {
                let Ok(ended) = tokio::time::timeout(REPORT_INTERVAL, &mut task).await else {
                    let received_bytes = replication.received_bytes(&digest).unwrap_or(0);
                    return Ok(Some((received_bytes, (replication, task))));
                };
                let copied = ended.unwrap_or(Err(ReplicationError::ShuttingDown));
                copied.map(|()| None).map_err(|error| PeerError::Refused {
                    node,
                    reason: error.to_string(),
                })
            },
        ))
    }

    async fn copy_now(
        self: Arc<Self>,
        digest: Digest,
        revision: LogIndex,
    ) -> Result<(), ReplicationError> {
        let (me, deadline) = (
            self.log.node_id(),
            runtime::now() + self.options.propose_timeout,
        );
        let applied = self.log.wait_applied(revision, deadline).await;
        applied.map_err(|_| ReplicationError::Interrupted(digest))?;
        let blob = log::read(&*self.log, |view| query::blob(view, &digest))?;
        let blob = blob.ok_or(ReplicationError::NoSource(digest))?;
        if blob.holders.contains(&me) || self.count_own_file(me, digest).await? {
            return Ok(());
        }
        let fetch = || {
            let reader = self.follow(
                digest,
                blob.size_bytes,
                blob.holders.clone(),
                Purpose::Demand,
            );
            reader.for_client().kept()
        };
        match fetch().await {
            // Retry once. The first attempt may have joined a transfer that only served a client's read and did not
            // keep the blob.
            Err(ReplicationError::Interrupted(_)) => fetch().await,
            fetched => fetched,
        }
    }

    /// Records a file that is already on this node, such as a cached blob, as a replica. Returns false if there is no
    /// intact file or it could not be recorded.
    async fn count_own_file(&self, node: NodeId, digest: Digest) -> Result<bool, ReplicationError> {
        if self.blobs.stat(&digest).await?.is_none() {
            return Ok(false);
        }
        let ticket = self.ticket_for_reading(&digest).await;
        let ticket = ticket.ok_or(ReplicationError::Interrupted(digest))?;
        let placement = Placement {
            ticket,
            node,
            digest,
        };
        let is_counted = matches!(self.blobs.adopt(&digest, ticket).await, Ok(Some(_)))
            && matches!(self.add_placement(placement).await, Ok(Ok(())));
        if !is_counted {
            self.close_ticket(ticket).await;
        }
        Ok(is_counted)
    }
}
