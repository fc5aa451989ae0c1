//! Moves copies onto a node that holds less than its share, typically a new one.
//!
//! The node only adds copies, of blobs for which rendezvous order prefers it. Each then has one copy too many, and trimming
//! drops that from another holder. So no blob ever has fewer copies than before. A blob's only copy stays where it is: the new node
//! is the least proven one.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use metadata::ids::NodeId;
use metadata::placement::Topology;
use metadata::query::{self, BlobGroup, BlobRecord};
use metadata::view::{MetadataView, ViewError};
use oci::Digest;
use replication::placement;

use crate::error::{RegistryError, not_copied, not_stored};
use crate::{Registry, Result};

/// The note that lets a pass continue after a restart.
const NOTE: &str = "rebalance";
const RUNNING: &[u8] = b"running";
/// Blobs considered at once.
const PAGE: usize = 256;
/// A node that lacks less than this part of its share has nothing to do.
const TOLERANCE: u64 = 20;

/// What this process did in the current or last pass.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RebalanceCounts {
    /// Copies made.
    pub moved_blobs: u64,
    /// Their size.
    pub moved_bytes: u64,
    /// Copies that failed; another pass tries them again.
    pub failed: u64,
}

/// Rebalancing as one node sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RebalanceStatus {
    /// Whether a pass is under way.
    pub is_running: bool,
    /// Size of the copies counted on this node.
    pub held_bytes: u64,
    /// What it should hold, by the rules and its capacity.
    pub share_bytes: u64,
    /// Copies in the cluster that wait to be trimmed.
    pub surplus_copies: u64,
    /// Progress.
    pub counts: RebalanceCounts,
}

impl Registry {
    /// Starts a pass on this node unless one runs, or stops it.
    ///
    /// # Errors
    /// The blob directory takes no writes.
    pub async fn set_rebalancing(&self, is_running: bool) -> Result<()> {
        if is_running && !self.is_rebalancing().await? {
            self.heal.memory().rebalance = RebalanceCounts::default();
        }
        let note = if is_running { RUNNING } else { b"" };
        let saved = self.blobs.save_note(NOTE, note.to_vec()).await;
        self.heal.rebalance_requested.notify_one();
        saved.map_err(not_stored)
    }

    /// Where rebalancing stands.
    ///
    /// # Errors
    /// The state or the blob directory cannot be read.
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
                share_bytes: groups.iter().map(|group| share(&topology, group, me)).sum(),
                surplus_copies: groups.iter().map(surplus).sum(),
                counts,
            })
        });
        Ok(seen?.value)
    }

    async fn is_rebalancing(&self) -> Result<bool> {
        let note = self.blobs.note(NOTE).await.map_err(not_stored)?;
        Ok(note.as_deref() == Some(RUNNING))
    }

    /// Returns the pause before the next look.
    pub(super) async fn rebalance_if_wanted(self: &Arc<Self>) -> Result<Option<Duration>> {
        if self.is_rebalancing().await? {
            if self.awaits_offer().await {
                return Ok(Some(self.options.heal.repair_interval));
            }
            self.rebalance().await?;
        }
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
            let moves = moves.buffer_unordered(self.options.heal.repair_parallel);
            let moves: Vec<Result<()>> = moves.collect().await;
            moves.into_iter().collect::<Result<()>>()?;
            if next.is_none() || !self.is_rebalancing().await? {
                break;
            }
            after = next;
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

    /// Makes one copy. Fails only if further ones would fail too.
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
        let moved = moved.await.map_err(not_copied);
        let counts = &mut self.heal.memory().rebalance;
        match moved {
            Ok(()) => {
                counts.moved_blobs += 1;
                counts.moved_bytes += blob.size_bytes;
            }
            Err(error @ RegistryError::NoSpace) => return Err(error),
            Err(error) => {
                counts.failed += 1;
                tracing::info!(%digest, %error, "failed to copy a blob for rebalancing");
            }
        }
        Ok(())
    }
}

/// The bytes of a group that fall to `node` when its copies are spread by capacity.
fn share(topology: &Topology, group: &BlobGroup, node: NodeId) -> u64 {
    let nodes = topology.lasting(&group.rules, &topology.up());
    if !nodes.contains(&node) {
        return 0;
    } else if has_one_copy(topology, group) {
        return group.held.bytes * u64::from(group.holders.contains(&node));
    }
    let capacity = |node: &NodeId| {
        let known = topology.nodes.get(node);
        u128::from(known.map_or(0, |known| known.profile.capacity_bytes))
    };
    // As in `placement::order`: without every capacity, all nodes are alike.
    let is_weighted = nodes.iter().all(|node| capacity(node) > 0);
    let weight = |node: &NodeId| if is_weighted { capacity(node) } else { 1 };
    let copies = topology.choose(&group.rules, &[], &nodes).len() as u128;
    let total: u128 = nodes.iter().map(weight).sum();
    let bytes = u128::from(group.held.bytes) * (copies * weight(&node)).min(total) / total;
    u64::try_from(bytes).unwrap_or(u64::MAX)
}

fn has_one_copy(topology: &Topology, group: &BlobGroup) -> bool {
    topology.choose(&group.rules, &[], &topology.up()).len() < 2
}

type Candidates = (Vec<(Digest, BlobRecord)>, Option<Digest>);

/// The blobs of one page that belong on `me` and are not there, and where the next page starts. Those that lack copies are
/// left to repair.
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
        // Otherwise trimming would drop the new copy again.
        let stays = !topology.surplus(&rules, &holders, &order).contains(&me);
        if stays && topology.choose(&rules, &[], &order).contains(&me) {
            blobs.push((digest, blob));
        }
    }
    Ok((blobs, next))
}
