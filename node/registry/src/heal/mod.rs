//! Self-healing (protocols.md section 7): copies that are missing are made, copies too many are dropped, what is on
//! disk is compared with what the state says, and every byte is read again now and then.
//!
//! ```text
//! watch    leader: nodes that stay silent become Down, nodes that answer again become Up
//! regions  leader: records the regions and zones of which it reaches no holder
//! offer    a node that has rejoined: has the blobs that it kept counted again
//! repair   every node: fetches the missing copies that are its own to make (planner decides)
//! trim     every node: drops its copies that are too many for a while, or where they must not be
//! rebalance  every node, on request: takes over copies until it holds its share
//! recount  leader: counts links anew when repositories got another rule of placement
//! check    every node, soon after its start and then hourly: placements against the directory
//! scrub    every node, fortnightly: every blob and manifest against its digest
//! damage   what becomes of a copy that somebody found bad
//! ```
//!
//! A node heals itself only: it makes, drops and reports its own copies. So the work of the cluster is bounded by what
//! each node does at once, and nothing needs to be handed out by a leader.

mod backlog;
mod check;
mod damage;
mod loss;
mod offer;
mod planner;
mod rebalance;
mod recount;
mod regions;
mod repair;
mod scrub;
mod share;
mod status;
mod trim;
mod watch;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use metadata::ids::NodeId;
use oci::Digest;
use parking_lot::{Mutex, MutexGuard};
use runtime::{Job, Pacer};
use tokio::sync::{Notify, Semaphore};

use crate::Registry;
use crate::options::HealOptions;
use backlog::Backlogs;
pub use loss::{LossKind, LossPage, LostBlob};
use planner::Planner;
pub use rebalance::{RebalanceCounts, RebalanceStatus};
pub use status::{HealCounts, NodeHealth, RepairStatus, ScrubStatus};
use trim::Surplus;
use watch::Watch;

/// Copies verified at the same time because a read failed.
const INSPECTIONS_AT_ONCE: usize = 4;

/// What the workers of one node remember and share.
pub(crate) struct Heal {
    memory: Mutex<Memory>,
    /// Held by who changes the list of damaged copies, which is on the disk.
    listing: tokio::sync::Mutex<()>,
    scrub_pacer: Pacer,
    /// Set when the jobs start.
    backlogs: OnceLock<Backlogs>,
    pub(crate) inspections: Semaphore,
    /// Saves asking the blob store once it has nothing left to offer.
    has_offered: AtomicBool,
    /// Starts the next round of repair without the usual pause.
    repair_continued: Arc<Notify>,
    rebalance_requested: Arc<Notify>,
    scrub_requested: Arc<Notify>,
}

#[derive(Default)]
struct Memory {
    planner: Planner,
    watch: Watch,
    /// As this leader found them at its last look.
    lost_regions: Option<proto::resource::LostRegions>,
    counts: HealCounts,
    running: BTreeSet<Digest>,
    /// The blobs that a restore is storing on this node.
    restoring: BTreeSet<Digest>,
    /// The last repair that failed, until a retry of any blob succeeds or that blob needs none.
    failed_repair: Option<repair::Failure>,
    /// The copies whose verification is queued or running. The value is true if a pull has found the copy corrupt.
    inspected: BTreeMap<Digest, bool>,
    /// Whether all manifests were read since the start.
    has_read_manifests: bool,
    /// Manifests whose bytes in the state of this node do not match their digest.
    damaged_manifests: BTreeSet<Digest>,
    surplus: Surplus,
    rebalance: RebalanceCounts,
    /// Silent nodes, as this node sees them while it leads.
    silent: BTreeMap<NodeId, Duration>,
    /// When the directory is compared with the state next, and when it was last.
    next_check: Duration,
    last_check: Option<Duration>,
    scrub_wanted: bool,
    scrub: Option<storage::blob::ScrubProgress>,
}

impl Heal {
    /// Nothing remembered. Must be called within a tokio runtime.
    pub(crate) fn new(options: &HealOptions) -> Heal {
        let memory = Memory {
            next_check: check::first_at(options, rand::random()),
            ..Memory::default()
        };
        Heal {
            memory: Mutex::new(memory),
            listing: tokio::sync::Mutex::default(),
            scrub_pacer: Pacer::new(options.scrub_bytes_per_second),
            backlogs: OnceLock::new(),
            inspections: Semaphore::new(INSPECTIONS_AT_ONCE),
            has_offered: AtomicBool::new(false),
            repair_continued: Arc::default(),
            rebalance_requested: Arc::default(),
            scrub_requested: Arc::default(),
        }
    }

    /// Runs `store`, which restores a blob, and makes repair skip that blob meanwhile. Otherwise repair could find the
    /// blob's file while it is being uploaded to the bucket, and record it as this node's copy.
    pub(crate) async fn while_restoring<T>(
        &self,
        digest: Digest,
        store: impl Future<Output = T>,
    ) -> T {
        self.memory().restoring.insert(digest);
        let stored = store.await;
        self.memory().restoring.remove(&digest);
        stored
    }

    fn memory(&self) -> MutexGuard<'_, Memory> {
        self.memory.lock()
    }
}

/// Starts every job.
pub(crate) fn start(registry: &Arc<Registry>) {
    let (heal, round) = (&registry.heal, registry.options.get().heal.repair_interval);
    let job = |name, action| registry.job(name, action, round);
    let repair = job("repair", "repair missing copies").woken_by(heal.repair_continued.clone());
    let rebalance = Job::new(&registry.shutdown, "rebalance", "rebalance", Duration::ZERO)
        .retrying(round, round)
        .woken_by(heal.rebalance_requested.clone());
    let scrub = job("scrub", "scrub").woken_by(heal.scrub_requested.clone());
    heal.backlogs
        .get_or_init(|| Backlogs::of(&repair, &rebalance, &scrub));
    registry.repeat(
        repair,
        |registry| async move { registry.repair_round().await },
    );
    registry.repeat(
        job("node-states", "change the state of a node"),
        |registry| async move {
            // Update the backlog of the job `repair` here, because one round of that job can take hours.
            registry.measure_repair()?;
            registry.watch_nodes().await
        },
    );
    let lost_regions = registry.job(
        "lost-regions",
        "record the lost regions and zones",
        regions::INTERVAL,
    );
    registry.repeat(lost_regions, |registry| async move {
        registry.watch_regions().await
    });
    offer::start(registry);
    registry.repeat(job("trim", "drop surplus copies"), |registry| async move {
        registry.trim_surplus().await
    });
    registry.repeat_paced(rebalance, |registry| async move {
        registry.rebalance_if_wanted().await
    });
    registry.repeat(
        job("recount", "apply new placement rules"),
        |registry| async move { registry.recount_links().await },
    );
    let interval = registry.options.get().heal.check_interval;
    let mut check = Job::new(
        &registry.shutdown,
        "check-copies",
        "check local copies",
        interval,
    );
    check.run_next_in(
        heal.memory()
            .next_check
            .saturating_sub(registry.heal_clock()),
    );
    registry.repeat_paced(check, |registry| async move {
        registry.check_if_current().await.map(Some)
    });
    registry.repeat(
        scrub,
        |registry| async move { registry.scrub_if_due().await },
    );
}
