//! Moves copies onto a node that holds less than its share, typically a new node.
//!
//! The node only adds copies, choosing the blobs for which rendezvous hashing prefers it. Each such blob then has one
//! copy too many, which the trim job drops from another node. A blob therefore never has fewer copies than before. A
//! blob that is stored only once is not moved, because the new node has not yet proved reliable.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use metadata::ids::NodeId;
use metadata::placement::Topology;
use metadata::query::{self, BlobGroup, BlobRecord};
use metadata::view::{MetadataView, ViewError};
use oci::Digest;
use replication::placement;
use runtime::Backlog;

use super::backlog::Work;
use crate::error::{RegistryError, not_copied, not_stored};
use crate::{Registry, Result};

/// The name of the local record that marks rebalancing as running, so that it resumes after a restart.
const NOTE: &str = "rebalance";
const RUNNING: &[u8] = b"running";
/// The number of blobs examined in one batch.
const PAGE: usize = 256;
/// A node rebalances only if it is at least `1 / TOLERANCE` (5%) short of the number of bytes that it should hold.
const TOLERANCE: u64 = 20;

/// The counters of the current or most recent rebalancing pass. They are reset by a restart.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RebalanceCounts {
    /// The number of blobs copied to this node.
    pub moved_blobs: u64,
    /// The total size of the blobs copied to this node.
    pub moved_bytes: u64,
    /// The number of blobs that could not be copied. The next pass retries them.
    pub failed: u64,
}

/// The status of rebalancing on one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RebalanceStatus {
    /// True if a rebalancing pass is in progress.
    pub is_running: bool,
    /// The total size of the copies recorded for this node.
    pub held_bytes: u64,
    /// The number of bytes that this node should hold, given the placement rules and its capacity.
    pub share_bytes: u64,
    /// The number of surplus copies in the whole cluster that have not been dropped yet.
    pub surplus_copies: u64,
    /// The progress of the current or most recent pass.
    pub counts: RebalanceCounts,
    /// The amount of data that the running pass has yet to copy to this node.
    pub backlog: Option<Backlog>,
}

impl Registry {
    /// Starts or stops rebalancing on this node. Starting has no effect if a pass is already running.
    ///
    /// # Errors
    /// Fails if the blob directory is not writable.
    pub async fn set_rebalancing(&self, is_running: bool) -> Result<()> {
        if is_running && !self.is_rebalancing().await? {
            self.heal.memory().rebalance = RebalanceCounts::default();
        }
        let note = if is_running { RUNNING } else { b"" };
        let saved = self.blobs.save_note(NOTE, note.to_vec()).await;
        self.heal.rebalance_requested.notify_one();
        saved.map_err(not_stored)
    }

    /// Returns the status of rebalancing on this node.
    ///
    /// # Errors
    /// Fails if the state or the blob directory cannot be read.
    pub async fn rebalance_status(&self) -> Result<RebalanceStatus> {
        let is_running = self.is_rebalancing().await?;
        let (me, counts) = (self.log.node_id(), self.heal.memory().rebalance);
        let seen = self.look(|view| {
            let (topology, groups) = (Topology::load(view)?, query::blob_groups(view)?);
            let surplus = |group: &BlobGroup| {
                let nodes = topology.surplus(&group.rules, &group.holders, &group.holders);
                nodes.len() as u64 * group.held.blobs
            };
            Ok(RebalanceStatus {
                is_running,
                held_bytes: query::copies_on(view, me)?.bytes,
                share_bytes: share(&topology, &groups, me),
                surplus_copies: groups.iter().map(surplus).sum(),
                counts,
                backlog: self.heal.backlog(Work::Rebalance),
            })
        });
        Ok(seen?.value)
    }

    async fn is_rebalancing(&self) -> Result<bool> {
        let note = self.blobs.note(NOTE).await.map_err(not_stored)?;
        Ok(note.as_deref() == Some(RUNNING))
    }

    /// Runs a rebalancing pass if one was requested, and returns the delay until the job should run again.
    pub(super) async fn rebalance_if_wanted(self: &Arc<Self>) -> Result<Option<Duration>> {
        if self.is_rebalancing().await? {
            if self.awaits_offer().await {
                return Ok(Some(self.options.get().heal.repair_interval));
            }
            self.rebalance().await?;
        }
        self.heal.report_backlog(Work::Rebalance, 0, None);
        Ok(Some(crate::jobs::UNTIL_WOKEN))
    }

    async fn rebalance(self: &Arc<Self>) -> Result<()> {
        self.barrier(runtime::now() + replication::COMMIT_TIMEOUT)
            .await?;
        let status = self.rebalance_status().await?;
        let mut lacking = status.share_bytes.saturating_sub(status.held_bytes);
        if lacking < status.share_bytes / TOLERANCE {
            lacking = 0;
        }
        self.heal.report_backlog(Work::Rebalance, lacking, None);
        let (me, mut after) = (self.log.node_id(), None);
        while lacking > 0 {
            let (blobs, next) = self.look(|view| candidates(view, me, after))?.value;
            let wanted = blobs.into_iter().take_while(|(_, blob)| {
                let is_wanted = lacking > 0;
                lacking = lacking.saturating_sub(blob.size_bytes);
                is_wanted
            });
            let wanted: Vec<_> = wanted.collect();
            let moves = futures::stream::iter(wanted).map(|(digest, blob)| self.take(digest, blob));
            let moves = moves.buffer_unordered(self.options.get().heal.repair_parallel);
            let moves: Vec<Result<()>> = moves.collect().await;
            moves.into_iter().collect::<Result<()>>()?;
            if next.is_none() || !self.is_rebalancing().await? {
                break;
            }
            after = next;
            // Compute the node's share again, because the share shrinks if garbage collection deletes blobs during the
            // pass.
            let now = self.rebalance_status().await?;
            lacking = lacking.min(now.share_bytes.saturating_sub(now.held_bytes));
            self.heal.report_backlog(Work::Rebalance, lacking, None);
            tokio::task::yield_now().await;
        }
        let RebalanceCounts {
            moved_blobs,
            moved_bytes,
            failed,
        } = self.heal.memory().rebalance;
        tracing::info!(moved_blobs, moved_bytes, failed, "rebalancing ended");
        self.set_rebalancing(false).await
    }

    /// Copies one blob to this node. Returns an error only if further copies would fail too, for example because the
    /// disk is full.
    async fn take(&self, digest: Digest, blob: BlobRecord) -> Result<()> {
        if !self.is_rebalancing().await? {
            return Ok(());
        }
        if !self.log.has_quorum() {
            return Err(RegistryError::Unavailable(
                metadata::log::LogError::QuorumLost,
            ));
        }
        let moved = self
            .replication
            .move_here(&digest, blob.size_bytes, blob.holders);
        match moved.await.map_err(not_copied) {
            Ok(()) => {
                let counts = &mut self.heal.memory().rebalance;
                counts.moved_blobs += 1;
                counts.moved_bytes += blob.size_bytes;
            }
            Err(error @ RegistryError::NoSpace) => return Err(error),
            Err(error) => {
                // A blob that garbage collection has taken meanwhile is not a failure.
                let record = self.look(|view| query::blob(view, &digest))?.value;
                if record.is_some_and(|record| record.condemned_since.is_none()) {
                    self.heal.memory().rebalance.failed += 1;
                    tracing::info!(%digest, %error, "failed to copy a blob for rebalancing");
                }
            }
        }
        // The pass tries each blob only once, so subtract the blob from the backlog even if it was not copied.
        let before = self.heal.backlog(Work::Rebalance);
        let left_bytes = before.map_or(0, |all| all.left_bytes.saturating_sub(blob.size_bytes));
        self.heal.report_backlog(Work::Rebalance, left_bytes, None);
        Ok(())
    }
}

/// Returns how many bytes of the blobs in `groups` should be stored on `node`.
#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "the fraction is between 0 and 1"
)]
fn share(topology: &Topology, groups: &[BlobGroup], node: NodeId) -> u64 {
    // Many groups have the same rules, and therefore the same fraction.
    let mut fractions = BTreeMap::new();
    let share_of = |group: &BlobGroup| {
        if !topology.is_lasting(&group.rules, node) {
            0
        } else if has_one_copy(topology, group) {
            group.held.bytes * u64::from(group.holders.contains(&node))
        } else {
            let fraction = fractions
                .entry(group.rules.clone())
                .or_insert_with(|| super::share::fraction(topology, &group.rules, node));
            (group.held.bytes as f64 * *fraction).round() as u64
        }
    };
    groups.iter().map(share_of).sum()
}

fn has_one_copy(topology: &Topology, group: &BlobGroup) -> bool {
    topology.choose(&group.rules, &[], &topology.up()).len() < 2
}

type Candidates = (Vec<(Digest, BlobRecord)>, Option<Digest>);

/// Returns one page of the blobs that should be copied to the node `me`, and the cursor for the next page.
/// Under-replicated blobs are skipped, because repair handles them.
fn candidates(
    view: &dyn MetadataView,
    me: NodeId,
    after: Option<Digest>,
) -> std::result::Result<Candidates, ViewError> {
    let page = query::blobs_of_groups_after(view, after.as_ref(), PAGE, |topology, group| {
        !group.holders.contains(&me)
            && !has_one_copy(topology, group)
            && topology.is_lasting(&group.rules, me)
            && topology.is_complete(&group.rules, &group.holders)
    })?;
    let next = page.last().copied().filter(|_| page.len() == PAGE);
    let topology = Topology::load(view)?;
    let up = topology.up();
    let mut blobs = Vec::new();
    for digest in page {
        let Some(blob) = query::blob(view, &digest)? else {
            continue;
        };
        let order = placement::order(&digest.to_key(), &topology, &up);
        let (rules, holders) = (blob.rule_ids(), [&blob.holders[..], &[me]].concat());
        // Skip the blob if the new copy would itself be the surplus one, because the trim job would drop it again.
        let stays = !topology.surplus(&rules, &holders, &order).contains(&me);
        if stays && topology.choose(&rules, &[], &order).contains(&me) {
            blobs.push((digest, blob));
        }
    }
    Ok((blobs, next))
}
