//! Moves blobs from the nodes' disks to the bucket. Each node uploads a share of the blobs. Once a blob is uploaded,
//! its copies on disk are not needed.

use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use metadata::command::{
    AddPlacements, CloseTickets, Command, DropPlacement, OpenTickets, Placement, TicketKind,
};
use metadata::ids::{NodeId, TicketId};
use metadata::placement::Topology;
use metadata::query::{self, BlobGroup};
use metadata::response::Response;
use oci::Digest;
use runtime::{Job, JobProgress, Shutdown};

use crate::{Bucket, BucketError, Result};

const INTERVAL: Duration = Duration::from_secs(1);
const BATCH: usize = 256;
const AT_ONCE: usize = 4;
/// How long a blob's upload is protected from garbage collection. This is enough for the largest blob on a slow link.
/// After a crash, the long timeout only delays the deletion of the unused object.
const TICKET_TTL_MS: u64 = 24 * 3_600_000;

impl Bucket {
    pub(crate) async fn migrate(self: Arc<Self>, work: Shutdown) {
        let mut job = Job::new(&work, "bucket-move", "move blobs to the bucket", INTERVAL);
        let progress = job.progress();
        loop {
            let pass = async {
                tokio::select! {
                    biased;
                    error = self.keep_measuring(&progress) => Err(error),
                    outcome = self.pass() => outcome,
                }
            };
            job.run(pass).await;
        }
    }

    /// Periodically reports the backlog of a move to or from the bucket. It returns only if reading the state fails.
    /// Only the leader reports the backlog, because the backlog covers the whole cluster.
    async fn keep_measuring(&self, progress: &JobProgress) -> BucketError {
        loop {
            let (mut inward_bytes, mut outward_bytes) = (0, 0);
            if self.log.is_leader() && self.is_in_use() {
                match self.look(crate::status::sizes) {
                    Ok(sizes) if sizes.is_leaving => outward_bytes = sizes.bytes,
                    Ok(sizes) => inward_bytes = sizes.bytes_to_move,
                    Err(error) => return error,
                }
            }
            progress.report_backlog("move to the bucket", inward_bytes, None);
            progress.report_backlog("move from the bucket", outward_bytes, None);
            tokio::time::sleep(INTERVAL).await;
        }
    }

    /// Moves all blobs that this node is responsible for. If a blob cannot be read, the others are still moved and the
    /// error is returned at the end.
    async fn pass(&self) -> Result<()> {
        let (mut after, mut outcome) = (None, Ok(()));
        while self.is_in_use() && self.log.has_quorum() {
            match self.round(&mut after).await {
                Err(error @ BucketError::Source(_)) => outcome = Err(error),
                round => round?,
            }
            if after.is_none() {
                break;
            }
        }
        outcome.and(self.finish_leaving().await)
    }

    /// Moves one batch of blobs. Advances the cursor `after` even if a move fails.
    async fn round(&self, after: &mut Option<Digest>) -> Result<()> {
        let (me, is_leader) = (self.log.node_id(), self.log.is_leader());
        let is_mine = |topology: &Topology, group: &BlobGroup| {
            let is_allowed = topology.may_store(&group.rules, NodeId::BUCKET);
            if group.holders.contains(&NodeId::BUCKET) {
                // The blob is in the bucket, but may not be allowed to stay there, for example because a placement rule
                // has since restricted it to certain regions.
                is_leader && !is_allowed && topology.is_settled(&group.rules, &group.holders)
            } else {
                is_allowed
                    && group
                        .holders
                        .iter()
                        .find(|node| topology.live_copies(&[**node]) > 0)
                        == Some(&me)
            }
        };
        let digests =
            self.look(|view| query::blobs_of_groups_after(view, after.as_ref(), BATCH, is_mine))?;
        *after = digests.last().copied();
        if after.is_some() && !self.is_leaving() {
            // Check first that the bucket is reachable. During an outage, each failed move would waste two log entries.
            self.claim().await?;
        }
        // Let every move finish even if another fails, so that each move closes its ticket.
        let moves = stream::iter(digests)
            .map(|digest| self.move_blob(digest))
            .buffer_unordered(AT_ONCE);
        moves.collect::<Vec<_>>().await.into_iter().collect()
    }

    async fn move_blob(&self, digest: Digest) -> Result<()> {
        if self
            .look(|view| query::object_ticket(view, &digest))?
            .is_some()
        {
            // The state machine rejects this command unless the blob has enough copies on disks.
            self.propose(Command::DropPlacement(DropPlacement {
                node: NodeId::BUCKET,
                digest,
            }))
            .await?;
            return Ok(());
        }
        self.copy_from_disk(digest).await
    }

    /// Sets the callback that is called when this node's copy of a blob cannot be read. The callback triggers the
    /// copy's verification and repair. Only the first call of this function has an effect.
    pub fn report_damage_to(&self, report: impl Fn(Digest) + Send + Sync + 'static) {
        self.report_damage.get_or_init(|| Box::new(report));
    }

    /// Uploads this node's copy of a blob. If the copy is missing or corrupt, it is reported as damaged. This node then
    /// stops counting as a holder of the blob, and the next holder moves the blob instead.
    pub(crate) async fn copy_from_disk(&self, digest: Digest) -> Result<()> {
        let outcome = self.upload_copy(digest).await;
        if let (Err(BucketError::Source(_)), Some(report)) = (&outcome, self.report_damage.get()) {
            report(digest);
        }
        outcome
    }

    async fn upload_copy(&self, digest: Digest) -> Result<()> {
        let opened = self
            .blobs
            .open(&digest)
            .await
            .map_err(|error| BucketError::Source(error.to_string()))?;
        let blob = opened.ok_or_else(|| BucketError::Source(format!("{digest} is missing")))?;
        let open = OpenTickets {
            kind: TicketKind::Repair,
            node: self.log.node_id(),
            count: 1,
            ttl_ms: TICKET_TTL_MS,
        };
        let Response::TicketsOpened { first: ticket, .. } =
            self.propose(Command::OpenTickets(open)).await?
        else {
            return Ok(());
        };
        let outcome = async {
            self.upload(&blob, ticket).await?;
            let placements = vec![Placement {
                ticket,
                node: NodeId::BUCKET,
                digest,
            }];
            self.propose(Command::AddPlacements(AddPlacements { placements }))
                .await
        };
        let outcome = outcome.await.map(drop);
        self.close(ticket).await.and(outcome)
    }

    async fn close(&self, ticket: TicketId) -> Result<()> {
        if self
            .look(|view| query::open_ticket(view, ticket))?
            .is_some()
        {
            self.propose(Command::CloseTickets(CloseTickets {
                tickets: vec![ticket],
            }))
            .await?;
        }
        Ok(())
    }
}
