//! Decides whether a fault on this node (an obstacle) should fail its readiness probe, which takes the node out of the
//! load balancer.
//!
//! Leaving the load balancer only helps if another node can do the work. If all nodes share a fault, such as an outage
//! of the bucket, they all stay in the load balancer and serve the requests that still work.

use std::time::Duration;

use metadata::ids::NodeId;
use replication::obstacles::{Cause, Obstacle, Report};
use runtime::Age as _;

/// How long a node with a stalled disk waits before it reacts. Every node probes its disk within this time, so if the
/// other nodes' disks are stalled too, those nodes have reported it by then.
const STALL_GRACE: Duration = Duration::from_secs(4);
/// How long a node waits before it acts on a failing bucket. The other nodes test the bucket when they hear of the
/// failure, and that test may take 10 seconds.
const BUCKET_GRACE: Duration = Duration::from_secs(14);

/// The kind of requests for which a readiness probe checks the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Work {
    All,
    Pulls,
}

/// The last known state of another node that could serve requests in this node's place.
#[derive(Clone, Debug)]
pub(crate) enum Peer {
    Silent,
    /// The node responds, but has not checked itself yet.
    Unknown,
    Reporting(Report),
}

impl Peer {
    fn causes(&self, work: Work) -> Option<&[Cause]> {
        match (self, work) {
            (Peer::Reporting(report), Work::All) => Some(&report.of_pushes),
            (Peer::Reporting(report), Work::Pulls) => Some(&report.of_pulls),
            (Peer::Silent | Peer::Unknown, _) => None,
        }
    }
}

/// Returns true once the obstacle has lasted long enough that the other nodes would have reported the same fault if
/// they had it too.
pub(crate) fn has_settled(obstacle: &Obstacle) -> bool {
    match obstacle.cause {
        Cause::BlobDiskStalled => obstacle.since.age() >= STALL_GRACE,
        Cause::BucketFailing => obstacle.since.age() >= BUCKET_GRACE,
        _ => true,
    }
}

/// This node, and the other blob-storing nodes (holders) that could serve requests in its place.
pub(crate) struct Pool {
    pub(crate) me: NodeId,
    pub(crate) is_holder: bool,
    pub(crate) peers: Vec<(NodeId, Peer)>,
}

impl Pool {
    /// Returns true if this node should fail its readiness probe because of `obstacle`. `own` lists all of this node's
    /// obstacles, including `obstacle`.
    pub(crate) fn should_leave(&self, own: &[Obstacle], obstacle: &Obstacle, work: Work) -> bool {
        if work == Work::Pulls && !obstacle.blocks_pulls {
            return false;
        }
        // If this node is read-only, pushes are not part of its work, so a read-only peer can replace it.
        let is_read_only = own.iter().any(|one| one.cause == Cause::ReadOnly);
        let is_harmless = |cause: &Cause| is_read_only && *cause == Cause::ReadOnly;
        let has_replacement = || {
            let mut reports = self.peers.iter().filter_map(|(_, peer)| peer.causes(work));
            reports.any(|causes| causes.iter().all(is_harmless))
        };
        match obstacle.cause {
            // Kubernetes sends clients to a terminating pod only while no pod is ready, and never counts it for the
            // disruption budget. The pod therefore passes its probe for as long as it can serve.
            Cause::ReadOnly | Cause::Untested | Cause::Terminating => false,
            Cause::Comparing | Cause::Refilling => {
                own.iter().all(|one| one.cause != Cause::Terminating)
            }
            Cause::BlobDiskStalled | Cause::BucketFailing => {
                has_settled(obstacle) && has_replacement()
            }
            Cause::ConnectionLimit | Cause::MemoryLimit => {
                has_replacement() && self.may_shed_load(work)
            }
            Cause::LogDiskStalled
            | Cause::Consensus
            | Cause::VoteWithheld
            | Cause::BucketFenced
            | Cause::BlobDiskUnwritable
            | Cause::DiskFull
            | Cause::Stopping
            | Cause::Other => true,
        }
    }

    /// Returns true if this overloaded node may leave the load balancer. Its load then moves to the other holders, so
    /// only a minority of the holders may be out of the load balancer at once. Among overloaded nodes, those with the
    /// lowest IDs leave, which lets every node reach the same result without coordination.
    fn may_shed_load(&self, work: Work) -> bool {
        let is_out = |(node, peer): &&(NodeId, Peer)| match peer.causes(work) {
            Some(causes) => causes.iter().any(|cause| {
                *cause != Cause::ReadOnly && (!cause.is_overload() || *node < self.me)
            }),
            None => matches!(peer, Peer::Silent),
        };
        let out_with_me = self.peers.iter().filter(is_out).count() + 1;
        self.is_holder && 2 * out_with_me < self.peers.len() + 1
    }
}

#[cfg(test)]
mod tests {
    use super::Cause::{
        BlobDiskStalled, BucketFailing, Comparing, ConnectionLimit, Consensus, DiskFull, ReadOnly,
        Refilling, Stopping, Terminating, Untested,
    };
    use super::*;

    fn obstacle(cause: Cause) -> Obstacle {
        Obstacle {
            cause,
            reason: String::new(),
            blocks_pulls: !matches!(cause, ReadOnly | DiskFull | Consensus),
            since: runtime::now(),
        }
    }

    fn reporting(causes: &[Cause]) -> Peer {
        let of_pulls = causes.iter().filter(|cause| obstacle(**cause).blocks_pulls);
        Peer::Reporting(Report {
            of_pushes: causes.to_vec(),
            of_pulls: of_pulls.copied().collect(),
        })
    }

    /// Returns the IDs of the nodes that leave, once their obstacles have lasted for `seconds`.
    async fn leaving(nodes: &[Peer], work: Work, seconds: u64) -> Vec<u64> {
        let numbered = || (1..).map(NodeId).zip(nodes.iter().cloned());
        let own = |peer: &Peer| {
            Vec::from_iter(
                peer.causes(Work::All)
                    .unwrap_or_default()
                    .iter()
                    .copied()
                    .map(obstacle),
            )
        };
        let lists = Vec::from_iter(numbered().map(|(node, peer)| (node, own(&peer))));
        tokio::time::advance(Duration::from_secs(seconds)).await;
        let leaves = |(me, own): &&(NodeId, Vec<Obstacle>)| {
            let pool = Pool {
                me: *me,
                is_holder: true,
                peers: numbered().filter(|(node, _)| node != me).collect(),
            };
            own.iter().any(|one| pool.should_leave(own, one, work))
        };
        lists
            .iter()
            .filter(leaves)
            .map(|(node, _)| node.0)
            .collect()
    }

    #[tokio::test(start_paused = true)]
    async fn a_sick_node_leaves_only_if_another_reports_that_it_can_do_the_work() {
        for cause in [BlobDiskStalled, BucketFailing] {
            for (other, expected) in [
                (reporting(&[]), &[1, 2][..]),
                (reporting(&[cause]), &[]),
                (reporting(&[ReadOnly]), &[]),
                (reporting(&[ConnectionLimit]), &[]),
                (reporting(&[Untested]), &[]),
                (reporting(&[Terminating]), &[]),
                (Peer::Unknown, &[]),
                (Peer::Silent, &[]),
            ] {
                let nodes = [reporting(&[cause]), reporting(&[cause]), other];
                assert_eq!(leaving(&nodes, Work::All, 14).await, expected, "{nodes:?}");
                assert_eq!(leaving(&nodes, Work::All, 3).await, [0; 0]);
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_peer_that_only_lacks_pushes_can_take_over_pulls() {
        for other in [ReadOnly, DiskFull, Consensus] {
            let nodes = [reporting(&[BlobDiskStalled]), reporting(&[other])];
            assert_eq!(leaving(&nodes, Work::Pulls, 14).await, [1]);
        }
        let all_read_only = [
            reporting(&[BlobDiskStalled, ReadOnly]),
            reporting(&[ReadOnly]),
        ];
        assert_eq!(leaving(&all_read_only, Work::All, 14).await, [1]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_refilling_node_leaves_even_if_nobody_can_replace_it_unless_it_is_terminating() {
        for work in [Work::All, Work::Pulls] {
            for (causes, expected) in [
                (&[Refilling][..], &[1][..]),
                (&[Comparing], &[1]),
                (&[Terminating], &[]),
                (&[Terminating, Refilling], &[]),
                (&[Stopping], &[1]),
            ] {
                let nodes = [reporting(causes), Peer::Silent];
                assert_eq!(leaving(&nodes, work, 0).await, expected, "{causes:?}");
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn at_most_a_minority_leaves_for_overload() {
        for size in 1..=6_usize {
            for busy in 0..1_u32 << size {
                let node =
                    |index| reporting(&[ConnectionLimit][..usize::from(busy >> index & 1 == 1)]);
                let nodes = Vec::from_iter((0..size).map(node));
                let busy = busy.count_ones() as usize;
                let expected = if busy == size {
                    0
                } else {
                    busy.min((size - 1) / 2)
                };
                assert_eq!(leaving(&nodes, Work::All, 0).await.len(), expected);
            }
        }
        let one_is_dead = [reporting(&[ConnectionLimit]), reporting(&[]), Peer::Silent];
        assert_eq!(leaving(&one_is_dead, Work::All, 0).await, [0; 0]);
    }
}
