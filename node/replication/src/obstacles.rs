//! Tracks obstacles, which are conditions that keep a node from accepting pushes or serving pulls. Each node publishes
//! its own obstacles here, and ping responses carry them to the other nodes.

use std::time::{Duration, Instant};

use metadata::ids::NodeId;
use proto::blob::{ObstacleReport, PingReply};

use crate::Replication;

const STALL_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The kind of an [`Obstacle`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// A write to the disk that holds the Raft log is hanging.
    LogDiskStalled,
    /// The node has no quorum, lags, or is not a full member of the cluster.
    Consensus,
    /// The node has no quorum, and does not vote because it started from a copy of its data that may be out of date.
    VoteWithheld,
    /// The bucket is owned by another cluster, or by a clone of this cluster.
    BucketFenced,
    /// The blob directory is read-only, unmounted, or has failed a write.
    BlobDiskUnwritable,
    /// The disk would be full even after deleting all data that may be deleted to make room, such as cached blobs.
    DiskFull,
    /// The node's blob disk is empty or copied, and the node has not compared it with the metadata yet. The copies that
    /// are recorded on the node do not count.
    Comparing,
    /// The node is new or has lost its blobs, and some blobs still lack a second copy. The node's own copies count.
    Refilling,
    /// An operation on the disk that holds the blobs is hanging.
    BlobDiskStalled,
    /// Even this node's smallest requests to the object store fail.
    BucketFailing,
    /// The node has reached its connection limit and refuses new connections.
    ConnectionLimit,
    /// The node has reached one of its memory limits and refuses requests.
    MemoryLimit,
    /// The node has just started, and has not tested its disk and its bucket yet. It stays ready, but no other node
    /// relies on it to take over.
    Untested,
    /// The operator has set `registry.read_only`.
    ReadOnly,
    /// Kubernetes has told the pod to stop, and the pod keeps running as long as the cluster needs it.
    Terminating,
    /// The pod has stopped waiting for the cluster (see `Terminating`), and is shutting down.
    Stopping,
    /// Any other cause, such as a node that is still starting. An unknown cause that a newer version reports is also
    /// mapped to this variant.
    Other,
}

impl Cause {
    /// All variants of `Cause`.
    pub const ALL: [Cause; 17] = [
        Cause::LogDiskStalled,
        Cause::Consensus,
        Cause::VoteWithheld,
        Cause::BucketFenced,
        Cause::BlobDiskUnwritable,
        Cause::DiskFull,
        Cause::Comparing,
        Cause::Refilling,
        Cause::BlobDiskStalled,
        Cause::BucketFailing,
        Cause::ConnectionLimit,
        Cause::MemoryLimit,
        Cause::Untested,
        Cause::ReadOnly,
        Cause::Terminating,
        Cause::Stopping,
        Cause::Other,
    ];

    /// Returns the name of this cause, as it appears in messages between nodes, in `clusterctl status` and in metrics.
    pub fn name(self) -> &'static str {
        match self {
            Cause::LogDiskStalled => "log-disk-stalled",
            Cause::Consensus => "consensus",
            Cause::VoteWithheld => proto::status::VOTE_WITHHELD,
            Cause::BucketFenced => "bucket-fenced",
            Cause::BlobDiskUnwritable => "blob-disk-unwritable",
            Cause::DiskFull => "disk-full",
            Cause::Comparing => "comparing",
            Cause::Refilling => "refilling",
            Cause::BlobDiskStalled => "blob-disk-stalled",
            Cause::BucketFailing => "bucket-failing",
            Cause::ConnectionLimit => "connection-limit",
            Cause::MemoryLimit => "memory-limit",
            Cause::ReadOnly => proto::status::READ_ONLY,
            Cause::Untested => "untested",
            Cause::Terminating => "terminating",
            Cause::Stopping => "stopping",
            Cause::Other => "other",
        }
    }

    fn named(name: &str) -> Cause {
        let known = Cause::ALL.into_iter().find(|cause| cause.name() == name);
        known.unwrap_or(Cause::Other)
    }

    /// Returns true if the node works, but has more load than it can take.
    pub fn is_overload(self) -> bool {
        matches!(self, Cause::ConnectionLimit | Cause::MemoryLimit)
    }

    /// Returns true if Kubernetes has told the node's pod to stop.
    pub fn is_departure(self) -> bool {
        matches!(self, Cause::Terminating | Cause::Stopping)
    }

    /// Returns true if the cause keeps a leader from running its jobs, such as making backups and saving the metadata
    /// to the bucket.
    pub fn hinders_leading(self) -> bool {
        matches!(
            self,
            Cause::LogDiskStalled
                | Cause::BlobDiskStalled
                | Cause::BlobDiskUnwritable
                | Cause::BucketFailing
        )
    }
}

/// A condition that keeps this node from accepting pushes, and possibly also from serving pulls.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Obstacle {
    /// The kind of obstacle.
    pub cause: Cause,
    /// The explanation for operators.
    pub reason: String,
    /// True if pulls are affected too.
    pub blocks_pulls: bool,
    /// The time since which the node has had an obstacle with this cause.
    pub since: Instant,
}

/// The causes of a node's obstacles.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// The causes that keep the node from taking pushes. Every obstacle is listed here.
    pub of_pushes: Vec<Cause>,
    /// The causes that keep the node from serving pulls.
    pub of_pulls: Vec<Cause>,
}

impl Report {
    pub(crate) fn from_wire(report: &ObstacleReport) -> Report {
        let causes = |names: &[String]| names.iter().map(|name| Cause::named(name)).collect();
        Report {
            of_pushes: causes(&report.of_pushes),
            of_pulls: causes(&report.of_pulls),
        }
    }
}

/// Writes the obstacles into a ping response. Also sets the flags `is_full` and `refuses_copies`, which nodes older
/// than version 0.6.0 read.
pub(crate) fn describe(obstacles: &[Obstacle], reply: &mut PingReply) {
    let has = |cause| obstacles.iter().any(|obstacle| obstacle.cause == cause);
    let name = |obstacle: &Obstacle| obstacle.cause.name().to_owned();
    let of_pulls = obstacles.iter().filter(|obstacle| obstacle.blocks_pulls);
    reply.is_full = has(Cause::DiskFull);
    reply.refuses_copies = has(Cause::BlobDiskUnwritable) || has(Cause::BlobDiskStalled);
    reply.obstacles = Some(ObstacleReport {
        of_pushes: obstacles.iter().map(name).collect(),
        of_pulls: of_pulls.map(name).collect(),
    });
}

impl Replication {
    /// Replaces this node's list of obstacles, and returns the new list. An obstacle whose cause was already listed
    /// keeps its start time.
    pub fn publish_obstacles(&self, mut obstacles: Vec<Obstacle>) -> Vec<Obstacle> {
        let mut published = self.obstacles.lock();
        for earlier in published.iter().flatten() {
            if let Some(current) = obstacles.iter_mut().find(|one| one.cause == earlier.cause) {
                current.since = earlier.since;
            }
        }
        published.insert(obstacles).clone()
    }

    /// Returns the obstacles that this node has last published.
    pub fn obstacles(&self) -> Vec<Obstacle> {
        self.obstacles.lock().clone().unwrap_or_default()
    }

    /// Returns the obstacles that `node` has reported within the last five seconds. Returns `None` if that node has not
    /// responded in this time, or runs a version older than 0.6.0.
    pub fn obstacles_of(&self, node: NodeId) -> Option<Report> {
        self.peers.contact(node)?.obstacles()
    }

    /// Returns true if the node's blob disk hangs. For another node, this relies on that node's last report.
    pub fn is_stalled(&self, node: NodeId) -> bool {
        if node == self.log.node_id() {
            return self.blobs.stalled_directory().is_some();
        }
        self.obstacles_of(node)
            .is_some_and(|report| report.of_pushes.contains(&Cause::BlobDiskStalled))
    }

    /// Completes as soon as this node's blob disk hangs.
    pub async fn disk_stalls(&self) {
        while self.blobs.stalled_directory().is_none() {
            tokio::time::sleep(STALL_POLL_INTERVAL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn described(cause: Cause, blocks_pulls: bool) -> PingReply {
        let obstacle = Obstacle {
            cause,
            reason: String::new(),
            blocks_pulls,
            since: runtime::now(),
        };
        let mut reply = PingReply::default();
        describe(&[obstacle], &mut reply);
        reply
    }

    #[test]
    fn every_cause_survives_a_ping_and_an_unknown_one_still_counts() {
        for cause in Cause::ALL {
            let report = Report::from_wire(&described(cause, false).obstacles.unwrap());
            assert_eq!((report.of_pushes, report.of_pulls), (vec![cause], vec![]));
            let report = Report::from_wire(&described(cause, true).obstacles.unwrap());
            assert_eq!(report.of_pulls, [cause]);
        }
        assert_eq!(Cause::named("from-a-newer-version"), Cause::Other);
    }

    #[test]
    fn older_nodes_learn_which_disks_take_no_copies() {
        for (cause, expected) in [
            (Cause::BlobDiskStalled, (true, false)),
            (Cause::BlobDiskUnwritable, (true, false)),
            (Cause::DiskFull, (false, true)),
            (Cause::ReadOnly, (false, false)),
        ] {
            let reply = described(cause, false);
            assert_eq!((reply.refuses_copies, reply.is_full), expected);
        }
    }
}
