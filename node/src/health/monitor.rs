//! Maintains this node's list of obstacles. An obstacle is any condition that keeps the node from serving pulls or
//! accepting pushes. The list is used by the probes, `clusterctl health`, the metrics and the other nodes, and for
//! choosing a leader.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bucket::Bucket;
use consensus::RaftNode;
use metadata::log::{self, MetadataLog as _, Ownership};
use metadata::placement::Topology;
use parking_lot::Mutex;
use registry::Registry;
use replication::obstacles::{Cause, Obstacle};
use replication::{NodeReport, Replication};
use runtime::{Age as _, Job, Shutdown};
use storage::blob::{BlobHealth, BlobStore};

use super::balancing::{Peer, Pool, Work};
use super::refill::Refill;
use super::{readiness, succession};

const INTERVAL: Duration = Duration::from_secs(1);
/// The minimum time between two test writes to the bucket, while another node reports that the bucket fails.
const BUCKET_TEST_INTERVAL: Duration = Duration::from_secs(60);

/// A callback that returns the reason why a higher-level component of the node, such as TLS, is not ready.
pub(crate) type SetupCheck = Box<dyn Fn() -> Option<String> + Send + Sync>;

pub(crate) struct Monitor {
    pub(crate) raft: Arc<RaftNode>,
    pub(crate) registry: Arc<Registry>,
    pub(crate) replication: Arc<Replication>,
    pub(crate) blobs: Arc<dyn BlobStore>,
    pub(crate) bucket: Option<Arc<Bucket>>,
    pub(crate) outcomes: crate::http::Outcomes,
    pub(crate) refill: Refill,
    pub(crate) setup: SetupCheck,
    pub(crate) is_read_only: bool,
    /// True once this process has tested a write to the bucket, or if it must not write there.
    pub(crate) is_bucket_tested: AtomicBool,
    /// The cause and the reason of the obstacle that a pod reports once Kubernetes has told it to stop.
    pub(crate) departure: Mutex<Option<(Cause, String)>>,
    pub(crate) work: Shutdown,
}

fn obstacle(cause: Cause, reason: impl Into<String>, blocks_pulls: bool) -> Obstacle {
    Obstacle {
        cause,
        reason: reason.into(),
        blocks_pulls,
        since: runtime::now(),
    }
}

/// Returns true if the node is "sick", or is comparing its disk or refilling. A node is sick if it has reached its
/// connection or memory limit, its blob disk is stalled, or its bucket is failing. These causes affect
/// `/readyz?for=pull` only in a pod.
fn is_sick_or_refilling(cause: Cause) -> bool {
    cause.is_overload()
        || matches!(
            cause,
            Cause::BlobDiskStalled | Cause::BucketFailing | Cause::Comparing | Cause::Refilling
        )
}

/// Returns true if `clusterctl health` should list the cause as a problem even while the node stays ready. A failing
/// bucket is excluded, because the job `bucket` already reports it.
pub(crate) fn is_problem(cause: Cause) -> bool {
    (is_sick_or_refilling(cause) && cause != Cause::BucketFailing) || cause == Cause::Terminating
}

impl Monitor {
    /// Starts the job that updates the list of obstacles and reacts to them, for example by transferring leadership.
    pub(crate) fn start(self: &Arc<Self>) {
        self.refill
            .compare(self.raft.clone(), self.registry.clone(), &self.work);
        let mut job = Job::new(
            &self.work,
            "disk-health",
            "check whether this node can work",
            INTERVAL,
        );
        let (monitor, mut logged, mut bucket_tested) = (self.clone(), Vec::new(), None);
        self.work
            .background("check whether this node can work", async move {
                loop {
                    let round = async {
                        monitor.blobs.probe();
                        let obstacles = monitor.assess().await;
                        log_changes(&mut logged, &obstacles);
                        monitor.test_bucket_if_due(&mut bucket_tested);
                        succession::hand_over_if_hindered(
                            &monitor.raft,
                            &monitor.replication,
                            &obstacles,
                        )
                        .await;
                    };
                    job.observe(Box::pin(round)).await;
                }
            });
    }

    /// Runs every check now, and publishes the list of obstacles. An obstacle that may explain another one comes before it
    /// in the list.
    pub(crate) async fn assess(&self) -> Vec<Obstacle> {
        let disk = self.of_blob_disk().await;
        let read_only = self
            .is_read_only
            .then_some("this node is read-only, because `registry.read_only` is set");
        let departure = self.departure.lock().clone();
        let all = [
            departure.map(|(cause, reason)| obstacle(cause, reason, true)),
            self.of_consensus(),
            readiness::of_fence(&self.raft)
                .map(|reason| obstacle(Cause::BucketFenced, reason, false)),
            disk,
            (self.setup)().map(|reason| obstacle(Cause::Other, reason, true)),
            self.of_refilling(),
            self.of_bucket(),
            self.of_connections(),
            self.of_memory(),
            self.of_untested(),
            read_only.map(|reason| obstacle(Cause::ReadOnly, reason, false)),
        ];
        self.replication
            .publish_obstacles(all.into_iter().flatten().collect())
    }

    /// Finds the first of `obstacles` that makes this node fail `/readyz`, and returns its reason. Returns `None` if
    /// that obstacle comes from the setup check, because the callers add those reasons themselves.
    pub(crate) fn unready_reason(&self, obstacles: &[Obstacle]) -> Option<String> {
        let first = obstacles
            .iter()
            .find(|one| self.pool().should_leave(obstacles, one, Work::All))?;
        (first.cause != Cause::Other).then(|| first.reason.clone())
    }

    /// Returns the reason why pulls should go to another node, apart from the reasons of
    /// [`readiness::reason_for_pulls`]. This function never blocks on disk I/O.
    pub(crate) fn sickness_for_pulls(&self) -> Option<String> {
        let obstacles = self.replication.obstacles();
        // Take the obstacles from the published list, but check refilling afresh. The list may be a second old, which
        // is too old for a node that has only just joined.
        let published = obstacles.iter().filter(|one| {
            is_sick_or_refilling(one.cause)
                && !matches!(one.cause, Cause::Comparing | Cause::Refilling)
        });
        let found = self
            .of_refilling()
            .into_iter()
            .chain(published.cloned())
            .find(|one| self.pool().should_leave(&obstacles, one, Work::Pulls));
        found.map(|one| one.reason)
    }

    /// Returns the blob-storing nodes (holders) that could serve requests in this node's place. An edge only counts the
    /// holders in its own region, because clients at its site may be unable to reach other regions.
    fn pool(&self) -> Pool {
        let topology = log::read(&*self.raft, Topology::load).unwrap_or_default();
        let (me, mut holders) = (self.raft.node_id(), topology.up());
        let is_holder = topology.nodes.get(&me).is_some_and(|own| own.holds());
        let region = |node| topology.nodes.get(&node).map(|known| &known.profile.region);
        holders.retain(|node| *node != me && (is_holder || region(*node) == region(me)));
        let peer = |node| match self.replication.obstacles_of(node) {
            Some(report) => Peer::Reporting(report),
            None if self.registry.reaches(node) => Peer::Unknown,
            None => Peer::Silent,
        };
        Pool {
            me,
            is_holder,
            peers: holders.into_iter().map(|node| (node, peer(node))).collect(),
        }
    }

    fn of_consensus(&self) -> Option<Obstacle> {
        let reason = readiness::of_membership(&self.raft)?;
        let cause = if self.raft.disk_hangs() {
            Cause::LogDiskStalled
        } else if !self.raft.has_quorum() && !self.raft.voters_awaited_by_copy().is_empty() {
            Cause::VoteWithheld
        } else {
            Cause::Consensus
        };
        let blocks_pulls = readiness::of_membership_for_pulls(&self.raft, &self.registry).is_some();
        Some(obstacle(cause, reason, blocks_pulls))
    }

    async fn of_blob_disk(&self) -> Option<Obstacle> {
        let stalled = |what: String| {
            let reason = format!("the blob disk is stalled: {what}; check that disk and its mount");
            obstacle(Cause::BlobDiskStalled, reason, true)
        };
        let health = self.blobs.health().await;
        if matches!(health, Ok(BlobHealth::Failed | BlobHealth::ReadOnly))
            || health.as_ref().is_err_and(|error| !error.is_timeout())
        {
            return Some(obstacle(
                Cause::BlobDiskUnwritable,
                self.blobs.trouble().await?,
                false,
            ));
        }
        if let Some(directory) = self.blobs.stalled_directory() {
            return Some(stalled(format!(
                "reads or writes in {} do not finish",
                directory.display()
            )));
        }
        match health {
            Ok(health) => {
                let is_full = self.registry.is_full(health).await;
                is_full.then(|| {
                    obstacle(
                        Cause::DiskFull,
                        "this node takes no pushes: its disk is full",
                        false,
                    )
                })
            }
            Err(error) => Some(stalled(error.to_string())),
        }
    }

    fn of_refilling(&self) -> Option<Obstacle> {
        if self.refill.is_comparing() {
            let reason = "this node's blob disk is new or copied, and its copies do not count until it has compared \
                          that disk with the metadata; stop no other node";
            return Some(obstacle(Cause::Comparing, reason, true));
        }
        if !self.refill.is_refilling() {
            return None;
        }
        // Once the refill check passes, it is never repeated. It may therefore only pass when the node is ready in
        // every other respect.
        let is_current = self.raft.can_serve() && readiness::of_membership(&self.raft).is_none();
        let lacking =
            self.refill
                .lacking_blobs(&self.raft, &self.replication, is_current, &self.work);
        let reason = match lacking {
            Ok(0) => return None,
            Ok(blobs) => format!(
                "this node is new or has lost blobs, and is refilling: {} too few \
                 reachable copies; stop no other node, and see `clusterctl repair status`",
                input::plural(blobs, "blob has", "blobs have")
            ),
            Err(error) => error.to_string(),
        };
        Some(obstacle(Cause::Refilling, reason, true))
    }

    fn of_untested(&self) -> Option<Obstacle> {
        let awaits_bucket =
            !self.is_bucket_tested.load(Ordering::Relaxed) && self.testable_bucket().is_some();
        let reason = "this node has just started, and is still testing its storage";
        (awaits_bucket || !self.blobs.is_probed()).then(|| obstacle(Cause::Untested, reason, true))
    }

    fn of_bucket(&self) -> Option<Obstacle> {
        let outage = self.bucket.as_ref()?.outage()?;
        let reason = format!("this node cannot use the bucket: {}", outage.message);
        Some(obstacle(Cause::BucketFailing, reason, outage.affects_reads))
    }

    fn of_connections(&self) -> Option<Obstacle> {
        let reason = "this node refuses connections, because it has reached `limits.connections_max` or its limit on \
                      open files; see `clusterctl requests`";
        self.outcomes
            .is_at_connection_limit()
            .then(|| obstacle(Cause::ConnectionLimit, reason, true))
    }

    fn of_memory(&self) -> Option<Obstacle> {
        let (limit, blocks_pulls) = if self.registry.is_out_of_memory() {
            (
                "`limits.request_memory_bytes` or its memory for uploads",
                true,
            )
        } else if self.registry.has_too_many_uploads() {
            ("`limits.uploads_max`", false)
        } else {
            return None;
        };
        let reason = format!(
            "this node refuses or delays requests, because it has reached {limit}; see `clusterctl requests`"
        );
        Some(obstacle(Cause::MemoryLimit, reason, blocks_pulls))
    }

    /// Returns the bucket if the cluster uses it and this node stores pushes there.
    fn testable_bucket(&self) -> Option<Arc<Bucket>> {
        let bucket = self.bucket.clone().filter(|bucket| bucket.is_in_use())?;
        let topology = log::read(&*self.raft, Topology::load).ok()?;
        let is_holder = topology.up().contains(&self.raft.node_id());
        (is_holder && self.raft.ownership() != Ownership::Fenced).then_some(bucket)
    }

    /// Makes a test write after the start, and when another node reports that the bucket fails. A node that receives no
    /// pushes would otherwise not notice an outage that affects all nodes, and would report no obstacle.
    fn test_bucket_if_due(self: &Arc<Self>, tested: &mut Option<Instant>) {
        let Some(bucket) = self.testable_bucket() else {
            return;
        };
        let mut reports = self.replication.reports();
        reports.remove(&self.raft.node_id());
        let is_doubted = |report: &NodeReport| report.causes.contains(&Cause::BucketFailing);
        if self.is_bucket_tested.load(Ordering::Relaxed) && !reports.values().any(is_doubted) {
            *tested = None;
        } else if tested.is_none_or(|at| at.age() >= BUCKET_TEST_INTERVAL) {
            *tested = Some(runtime::now());
            let monitor = self.clone();
            self.work.background("test the bucket", async move {
                bucket.test_write().await;
                monitor.is_bucket_tested.store(true, Ordering::Relaxed);
            });
        }
    }
}

/// Logs each obstacle that [`is_sick_or_refilling`] selects, once when it begins and once when it ends. The other
/// causes have their own log messages.
fn log_changes(logged: &mut Vec<Cause>, obstacles: &[Obstacle]) {
    let current = Vec::from_iter(
        obstacles
            .iter()
            .filter(|one| is_sick_or_refilling(one.cause)),
    );
    for one in current.iter().filter(|one| !logged.contains(&one.cause)) {
        tracing::warn!(cause = one.cause.name(), "{}", one.reason);
    }
    for cause in logged
        .iter()
        .filter(|cause| current.iter().all(|one| one.cause != **cause))
    {
        tracing::info!(
            cause = cause.name(),
            "a problem that kept this node from taking pushes or serving pulls has ended"
        );
    }
    *logged = current.iter().map(|one| one.cause).collect();
}
