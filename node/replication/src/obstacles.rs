//! The list of what keeps a node from doing its work. The node publishes its own list here, and pings carry it to the
//! other nodes.

use std::time::{Duration, Instant};

use metadata::ids::NodeId;
use proto::blob::{ObstacleReport, PingReply};

use crate::Replication;

const STALL_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The kind of an [`Obstacle`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// A write to the disk of the Raft log hangs.
    LogDiskStalled,
    /// The node has no quorum, lags, or is not a full member of the cluster.
    Consensus,
    /// The node has no quorum, and does not vote because it started from a copy that may be out of date.
    VoteWithheld,
    /// The bucket has another owner.
    BucketFenced,
    /// The blob directory is read-only, unmounted, or has failed a write.
    BlobDiskUnwritable,
    /// The disk has no room, even after everything that can be displaced is gone.
    DiskFull,
    /// The node has rejoined empty, and blobs of its predecessor still lack copies.
    Refilling,
    /// An operation on the disk of the blobs hangs.
    BlobDiskStalled,
    /// Even this node's smallest requests to the object store fail.
    BucketFailing,
    /// The node refuses connections at its limit.
    ConnectionLimit,
    /// The node refuses requests at a limit on its memory.
    MemoryLimit,
    /// The operator has set `registry.read_only`.
    ReadOnly,
    /// Kubernetes has told the pod to stop, and the pod keeps running as long as the cluster needs it.
    Terminating,
    /// The pod no longer waits, and is shutting down.
    Stopping,
    /// Anything else, such as a node that is starting. A cause from a newer version also counts as this.
    Other,
}

impl Cause {
    /// Every cause.
    pub const ALL: [Cause; 15] = [
        Cause::LogDiskStalled,
        Cause::Consensus,
        Cause::VoteWithheld,
        Cause::BucketFenced,
        Cause::BlobDiskUnwritable,
        Cause::DiskFull,
        Cause::Refilling,
        Cause::BlobDiskStalled,
        Cause::BucketFailing,
        Cause::ConnectionLimit,
        Cause::MemoryLimit,
        Cause::ReadOnly,
        Cause::Terminating,
        Cause::Stopping,
        Cause::Other,
    ];

    /// Returns the name that is used between nodes, in `clusterctl status` and in metrics.
    pub fn name(self) -> &'static str {
        match self {
            Cause::LogDiskStalled => "log-disk-stalled",
            Cause::Consensus => "consensus",
            Cause::VoteWithheld => proto::status::VOTE_WITHHELD,
            Cause::BucketFenced => "bucket-fenced",
            Cause::BlobDiskUnwritable => "blob-disk-unwritable",
            Cause::DiskFull => "disk-full",
            Cause::Refilling => "refilling",
            Cause::BlobDiskStalled => "blob-disk-stalled",
            Cause::BucketFailing => "bucket-failing",
            Cause::ConnectionLimit => "connection-limit",
            Cause::MemoryLimit => "memory-limit",
            Cause::ReadOnly => proto::status::READ_ONLY,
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

    /// Returns true if the cause keeps a leader from doing its jobs, such as backups and the bucket's journal.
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

/// One thing that keeps this node from taking pushes, and perhaps from serving pulls.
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
    /// What keeps the node from serving pulls.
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

/// Writes the obstacles into a ping's response. It also sets the two flags that nodes before version 0.6.0 read.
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
    /// Replaces this node's list of obstacles. An obstacle whose cause was already listed keeps its start time. Returns
    /// the list as it is now.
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

    /// Returns what another node has reported within the last five seconds. Returns `None` if the node is silent, or is
    /// older than version 0.6.0.
    pub fn obstacles_of(&self, node: NodeId) -> Option<Report> {
        self.peers.contact(node)?.obstacles()
    }

    /// Returns true if another node reports that its blob disk hangs.
    pub fn is_stalled(&self, node: NodeId) -> bool {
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
