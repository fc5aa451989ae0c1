//! Making the copies that this node should have and has not.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::StreamExt as _;
use metadata::command::Placement;
use metadata::ids::{NodeId, TicketId};
use metadata::log::LogError;
use metadata::mutant::Mutant;
use metadata::placement::Topology;
use metadata::profile::BlobDuty;
use metadata::query;
use metadata::view::{MetadataView, ViewError};
use oci::Digest;
use tokio::sync::Semaphore;

use super::Memory;
use super::planner::{Missing, Situation};
use crate::error::{About, RegistryError, no_answer, not_copied, not_stored, refused};
use crate::failpoints::hit;
use crate::{Registry, Result};

/// Blobs looked at in one round.
const ROUND_BLOBS: usize = 8_192;

/// After this time a round starts nothing new: what was lost meanwhile may be more urgent.
const ROUND_TIME: Duration = Duration::from_secs(30);

/// Copies made at once in the whole cluster, large and small: each node makes its share of them.
const CLUSTER_MAX: usize = 64;

/// A copy of at most so many bytes waits for the log longer than for its bytes: this many of them are made in the
/// place of one large copy.
const SMALL_BYTES: u64 = 256 << 10;
const SMALL_AT_ONCE: u32 = 8;

/// Small copies made at once, whatever `repair_parallel`: fetches for clients must find turns, too.
const SMALL_MAX: usize = 32;

const RETRY_INTERVAL: Duration = Duration::from_secs(45);

/// A copy that could not be made.
pub(super) struct Failure {
    digest: Digest,
    /// The job's error, until any copy succeeds.
    message: Option<String>,
    /// By [`Registry::heal_clock`].
    tried: Duration,
}

impl Memory {
    /// Only the copy of a blob that had failed shows that a cause of failures has gone.
    fn note_copy(&mut self, digest: &Digest, now: Duration) {
        if self.planner.has_failed(digest) && self.failed_repair.take().is_some() {
            self.planner.retry_all(now);
        }
        if let Some(failure) = &mut self.failed_repair {
            failure.message = None;
        }
        self.planner.succeeded(digest);
    }
}

impl Registry {
    /// One look at what is missing, and the copies that are this node's to make.
    pub(crate) async fn repair_round(self: &Arc<Self>) -> std::result::Result<(), String> {
        // `/readyz` reports the disk, and the job `offer` itself.
        if !self.is_writable().await || self.awaits_offer().await {
            return Ok(());
        }
        self.look_again_at_damaged().await;
        let found = self.look(|view| missing(view, self.log.node_id()));
        let (mut blobs, topology) = found.map_err(|error| error.to_string())?.value;
        self.review_failure(&blobs);
        let (has_more, repaired) = (
            blobs.len() >= ROUND_BLOBS,
            self.heal.memory().counts.repaired,
        );
        // The node whose turn it is may have no source for these.
        let cache = self.replication.cache();
        for blob in blobs
            .iter()
            .filter(|blob| blob.live == 0 && cache.contains(&blob.digest))
        {
            self.repair(blob).await;
        }
        if self.neighbour_awaits_offer(&topology) {
            // A last copy cannot wait.
            blobs.retain(|blob| blob.live < 2);
        }
        let width = Width::of(self.options.get().heal.repair_parallel, topology.up().len());
        let mut peers = self.peers.reachable();
        peers.retain(|node| !self.peers.refuses_copies(*node));
        let situation = Situation {
            me: self.log.node_id(),
            topology,
            peers: peers.into_iter().collect(),
        };
        let places = Semaphore::new(width.places);
        let plan = self
            .heal
            .memory()
            .planner
            .plan(blobs, &situation, self.heal_clock());
        let (until, full) = (runtime::now() + ROUND_TIME, AtomicBool::new(false));
        let is_over = || runtime::now() >= until || full.load(Ordering::Relaxed);
        futures::stream::iter(plan)
            .take_while(|_| futures::future::ready(!is_over()))
            .for_each_concurrent(width.copies, |blob| {
                let (full, places, is_over) = (&full, &places, &is_over);
                async move {
                    let is_small = blob.size_bytes <= SMALL_BYTES;
                    let taken = if is_small { 1 } else { SMALL_AT_ONCE };
                    // Never closed.
                    let _place = places.acquire_many(taken).await;
                    // Large copies may have waited long for their places.
                    if !is_over() && self.repair(&blob).await == Repaired::NotHere {
                        full.store(true, Ordering::Relaxed);
                    }
                }
            })
            .await;
        let memory = self.heal.memory();
        if (has_more || runtime::now() >= until) && memory.counts.repaired > repaired {
            self.heal.repair_continued.notify_one();
        }
        // A blob that failed has a back-off of its own, and the rounds in between are no success.
        memory
            .failed_repair
            .as_ref()
            .and_then(|failure| failure.message.clone())
            .map_or(Ok(()), Err)
    }

    /// Forgets the last failure once its blob needs no repair. Until then it has that blob tried again within a minute, so that the job
    /// recovers soon after the cause has gone.
    fn review_failure(&self, missing: &[Missing]) {
        let mut memory = self.heal.memory();
        let is_over =
            |failure: &mut Failure| missing.iter().all(|blob| blob.digest != failure.digest);
        if memory.failed_repair.take_if(is_over).is_some() {
            memory.planner.retry_all(self.heal_clock());
        }
        let is_due = |failure: &&mut Failure| {
            self.heal_clock().saturating_sub(failure.tried) >= RETRY_INTERVAL
        };
        if let Some(failure) = memory.failed_repair.as_mut().filter(is_due) {
            failure.tried = self.heal_clock();
            let digest = failure.digest;
            memory.planner.retry(&digest);
        }
    }

    async fn repair(self: &Arc<Self>, blob: &Missing) -> Repaired {
        self.heal.memory().running.insert(blob.digest);
        let made = self.make_copy(blob).await;
        let (now, has_quorum) = (self.heal_clock(), self.has_quorum());
        let mut memory = self.heal.memory();
        memory.running.remove(&blob.digest);
        match made {
            Ok(Made::Nothing) => memory.planner.succeeded(&blob.digest),
            Ok(Made::Copied) => {
                memory.note_copy(&blob.digest, now);
                memory.counts.repaired += 1;
                memory.counts.repaired_bytes += blob.size_bytes;
            }
            Ok(Made::Adopted) => {
                memory.planner.succeeded(&blob.digest);
                memory.counts.adopted += 1;
            }
            // While a backup is restored that is true of most blobs for a while: not worth a line for each.
            Ok(Made::Nowhere) => {
                memory.planner.failed(&blob.digest, now);
                memory.counts.failed += 1;
            }
            Err(error) => {
                if has_quorum && !is_fault_of_node(&error) {
                    memory.planner.failed(&blob.digest, now);
                } else {
                    memory.planner.postpone(&blob.digest, now);
                }
                memory.counts.failed += 1;
                tracing::info!(digest = %blob.digest, error = %error, "failed to repair a missing copy");
                if matches!(error, RegistryError::NoSpace) {
                    return Repaired::NotHere;
                }
                memory.failed_repair = Some(Failure {
                    digest: blob.digest,
                    message: Some(error.to_string()),
                    tried: now,
                });
            }
        }
        Repaired::Done
    }

    async fn make_copy(self: &Arc<Self>, blob: &Missing) -> Result<Made> {
        let (digest, me) = (&blob.digest, self.log.node_id());
        let seen = self.look(|view| missing_of(view, &Topology::load(view)?, digest));
        let seen = seen?.value;
        let Some(now) = seen.filter(|now| !now.holders.contains(&me)) else {
            return Ok(Made::Nothing);
        };
        if self.heal.memory().restoring.contains(digest) {
            return Ok(Made::Nothing);
        }
        let is_lost = now.holders.is_empty();
        let is_here = self.blobs.stat(digest).await.map_err(not_stored)?.is_some();
        // What nobody has may be among what was thrown away here not long ago.
        let may_be_here =
            is_here || is_lost && self.blobs.is_in_trash(digest).await.map_err(not_stored)?;
        if may_be_here && self.adopt(digest).await? {
            return Ok(Made::Adopted);
        }
        if is_lost {
            return Ok(Made::Nowhere);
        }
        hit("repair_before_copy")?;
        let copy = || {
            let holders = now.holders.clone();
            self.replication.copy_here(digest, now.size_bytes, holders)
        };
        // Another node may have made the copy meanwhile, as for a manifest.
        let is_complete = || {
            let seen = self.look(|view| missing_of(view, &Topology::load(view)?, digest));
            seen.is_ok_and(|seen| seen.value.is_none())
        };
        let mut copied = copy().await;
        // Sources whose bytes turned out wrong are asked last the second time.
        if let Err(error) = &copied
            && now.holders.len() > 1
            && !is_complete()
        {
            tracing::info!(%digest, error = %error, "retrying a repair");
            copied = copy().await;
        }
        match copied {
            Ok(()) => Ok(Made::Copied),
            Err(_) if is_complete() => Ok(Made::Nothing),
            // A transfer reports every unusable disk as full, which would name the wrong cause here.
            Err(_) if self.blobs.stalled_directory().is_some() => Err(RegistryError::Unwritable),
            Err(error) => Err(not_copied(error)),
        }
    }

    /// A file that no local record knows is counted when its blob lacks copies, which is cheaper than a transfer. One that is
    /// still counted gets its record back: it was missing, and that could not be reported before it came back. Otherwise
    /// it goes to the trash. While this node is down or drains none can be counted, and whether the file will be wanted is
    /// not known: it waits for a later walk. An edge or a witness never counts one.
    pub(crate) async fn adopt_or_discard(&self, digest: &Digest) -> Result<()> {
        let me = self.log.node_id();
        let seen = self.look(|view| {
            let topology = Topology::load(view)?;
            let missing = missing_of(view, &topology, digest)?;
            let is_wanted = |blob: Missing| {
                let chosen = topology.choose(&blob.rules, &blob.holders, &[me]);
                !chosen.is_empty()
            };
            let holds = query::node(view, me)?.is_none_or(|me| me.profile.blobs == BlobDuty::Hold);
            let takes_copies = topology.up().contains(&me);
            let is_counted =
                query::blob(view, digest)?.is_some_and(|blob| blob.holders.contains(&me));
            let is_wanted = is_counted || missing.is_some_and(is_wanted);
            Ok((holds, takes_copies, is_wanted))
        });
        let (holds, takes_copies, is_wanted) = seen?.value;
        if holds && !takes_copies {
            return Ok(());
        }
        if takes_copies && is_wanted && self.adopt(digest).await? {
            self.heal.memory().counts.adopted += 1;
            return Ok(());
        }
        let discarded = self.blobs.discard_orphan(digest).await;
        discarded.map(drop).map_err(not_stored)
    }

    /// Counts a copy that is on this disk already, recorded or not; false when there is none that is whole.
    pub(super) async fn adopt(&self, digest: &Digest) -> Result<bool> {
        let me = self.log.node_id();
        // Without one nothing is known of the copy: it may be the last, and must not be taken for garbage.
        let ticket = self.replication.ticket_for_reading(digest).await;
        let ticket = ticket.ok_or_else(|| no_answer(LogError::NoLeader))?;
        let adopted = self.blobs.adopt(digest, ticket).await;
        let placed = match adopted {
            Ok(Some(_)) => self.place(digest, me, ticket).await,
            Ok(None) => Ok(false),
            Err(error) => Err(not_stored(error)),
        };
        if !matches!(placed, Ok(true)) {
            self.close_ticket(ticket).await;
        }
        placed
    }

    async fn place(&self, digest: &Digest, node: NodeId, ticket: TicketId) -> Result<bool> {
        hit("adopt_before_place")?;
        let placement = Placement {
            ticket,
            node,
            digest: *digest,
        };
        let counted = self.replication.add_placement(placement).await;
        let counted = counted.map_err(no_answer)?;
        counted.map_err(|rejection| refused(rejection, &About::Upkeep))?;
        Ok(true)
    }

    /// Whether this node can take copies. An answer that does not come counts as no.
    pub(crate) async fn is_writable(&self) -> bool {
        if self.blobs.stalled_directory().is_some() {
            return false;
        }
        match self.blobs.health().await {
            Ok(health) => health.is_writable(),
            Err(error) => {
                tracing::warn!(error = %error, "failed to determine blob directory health");
                false
            }
        }
    }
}

/// Failures that any other blob would have met too.
fn is_fault_of_node(error: &RegistryError) -> bool {
    matches!(
        error,
        RegistryError::NoSpace | RegistryError::Unwritable | RegistryError::Unavailable(_)
    )
}

/// How much one node does at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Width {
    /// Copies of any size.
    copies: usize,
    /// A large copy takes [`SMALL_AT_ONCE`] of these, a small one takes one.
    places: usize,
}

impl Width {
    /// The width of each of `nodes` nodes that are up, of which each wants to make `parallel` large copies at once.
    fn of(parallel: usize, nodes: usize) -> Width {
        let share = (CLUSTER_MAX / nodes.max(1)).max(1);
        let large = parallel.min(share);
        Width {
            copies: large.max(SMALL_MAX).min(share),
            places: large * SMALL_AT_ONCE as usize,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Repaired {
    Done,
    /// This node has no room: nothing more in this round.
    NotHere,
}

enum Made {
    /// It is not missing any more.
    Nothing,
    Copied,
    Adopted,
    /// No node has a copy to make another one of.
    Nowhere,
}

/// The blobs that lack copies which `me` could have, and where those belong.
fn missing(
    view: &dyn MetadataView,
    me: NodeId,
) -> std::result::Result<(Vec<Missing>, Topology), ViewError> {
    let topology = Topology::load(view)?;
    let mut blobs = Vec::new();
    for found in query::under_replicated_for(view, me, ROUND_BLOBS)? {
        blobs.extend(missing_of(view, &topology, &found.digest)?);
    }
    Ok((blobs, topology))
}

/// One blob, when it lacks copies.
fn missing_of(
    view: &dyn MetadataView,
    topology: &Topology,
    digest: &Digest,
) -> std::result::Result<Option<Missing>, ViewError> {
    let Some(blob) = query::blob(view, digest)? else {
        return Ok(None);
    };
    if Mutant::SmallBlobsSkipped.is_on() && blob.size_bytes <= SMALL_BYTES {
        return Ok(None);
    }
    let rules = blob.rule_ids();
    if blob.condemned_since.is_some() || topology.is_complete(&rules, &blob.holders) {
        return Ok(None);
    }
    Ok(Some(Missing {
        digest: *digest,
        size_bytes: blob.size_bytes,
        live: topology.lasting(&rules, &blob.holders).len(),
        rules,
        holders: blob.holders,
        is_referenced: query::is_referenced(view, digest)?,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_successful_retry_shortens_the_back_off_of_other_blobs() {
        let [bad, recovered, new] = [1, 2, 3].map(|n| Digest::of(oci::Algorithm::Sha256, &[n]));
        let blobs = [bad, recovered, new].map(|digest| Missing {
            digest,
            size_bytes: 1,
            rules: Vec::new(),
            holders: Vec::new(),
            live: 0,
            is_referenced: true,
        });
        let situation = Situation {
            me: NodeId(1),
            topology: Topology::default(),
            peers: [].into(),
        };
        let mut memory = Memory::default();
        let (now, later) = (Duration::ZERO, Duration::from_secs(90));
        memory.planner.plan(blobs.into(), &situation, now);
        for digest in [recovered, bad, bad] {
            memory.planner.failed(&digest, now);
        }
        memory.failed_repair = Some(Failure {
            digest: bad,
            message: Some("no source".to_owned()),
            tried: now,
        });
        memory.note_copy(&new, now);
        assert_eq!(memory.planner.backed_off(later), 1);
        assert_eq!(memory.failed_repair.as_ref().unwrap().message, None);
        memory.note_copy(&recovered, now);
        assert_eq!(memory.planner.backed_off(later), 0);
    }

    #[test]
    fn the_cluster_makes_64_copies_at_once_however_small_and_many_its_nodes() {
        for nodes in 1..=CLUSTER_MAX {
            for parallel in [1, 4, 64] {
                let width = Width::of(parallel, nodes);
                assert!(
                    nodes * width.copies <= CLUSTER_MAX,
                    "{nodes} nodes: {width:?}"
                );
                let large = width.places / SMALL_AT_ONCE as usize;
                assert!(
                    (1..=parallel.min(width.copies)).contains(&large),
                    "{width:?}"
                );
            }
        }
        let width = |parallel, nodes| {
            (
                Width::of(parallel, nodes).copies,
                Width::of(parallel, nodes).places,
            )
        };
        assert_eq!(width(4, 1), (SMALL_MAX, 32));
        assert_eq!(width(4, 3), (21, 32));
        assert_eq!(width(4, 5), (12, 32));
        assert_eq!(width(64, 1), (64, 512));
        // More nodes than copies: each makes one, or copies of some nodes would never come.
        assert_eq!(width(4, 100), (1, 8));
    }
}
