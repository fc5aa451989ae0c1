//! Chooses the node that stores the bytes of a new upload, and keeps uploads from waiting for a disk that hangs.

use std::time::Duration;

use metadata::ids::NodeId;
use metadata::placement::Topology;
use oci::RepositoryName;
use replication::obstacles::Cause;

use crate::error::RegistryError;
use crate::{Registry, Result};

/// How long an upload keeps waiting for a stalled disk or a failing bucket. A very slow disk can look stalled for a
/// moment, because the kernel reports the progress of a large write only when that write has finished.
const FAULT_PATIENCE_SECONDS: u32 = 10;

impl Registry {
    /// Returns the node that stores the bytes of a new upload. Normally this node stores them. If this node is outside
    /// the repository's regions, has a disk that hangs, or cannot use the bucket, a node in the nearest allowed region
    /// takes the upload instead. That node is chosen at random, so that a retry can avoid a node whose disk is full.
    pub(crate) fn owner_of_new(&self, repository: &RepositoryName) -> Result<NodeId> {
        let me = self.log.node_id();
        let topology = self.look(Topology::load)?.value;
        let rules = [topology.rule_of(repository)];
        let may_store = topology.may_store(&rules, me);
        if may_store && !self.should_forward_uploads() {
            return Ok(me);
        }
        let reachable = self.peers.reachable().into_iter();
        let mut inside = Vec::from_iter(reachable.filter(|node| {
            topology.is_lasting(&rules, *node) && !self.peers.refuses_copies(*node)
        }));
        if may_store {
            inside.retain(|node| self.takes_uploads(*node) == Some(true));
            if inside.is_empty() {
                return Ok(me);
            }
        }
        // Use these checks to rank the nodes, not to exclude any. During an election, every node lacks a quorum. A node
        // that is only reachable through another node does not report its status at all.
        let doubt = |node: NodeId| {
            (
                self.peers.lacks_quorum(node),
                self.takes_uploads(node) == Some(false),
                topology.presence(node),
                self.peers.round_trip_us(node).is_none(),
            )
        };
        let mut doubts = Vec::from_iter(inside.into_iter().map(|node| (doubt(node), node)));
        let least = doubts.iter().map(|(doubt, _)| *doubt).min();
        doubts.retain(|(doubt, _)| Some(*doubt) == least);
        let mut inside = Vec::from_iter(doubts.into_iter().map(|(_, node)| node));
        let nearest = inside.iter().copied();
        let nearest = nearest
            .min_by_key(|node| self.peers.round_trip_us(*node).unwrap_or(u64::MAX))
            .ok_or_else(|| {
                let mut absent = [
                    topology.needed_and_down(rules[0]),
                    topology.needed_and_lost(rules[0]),
                ]
                .into_iter();
                absent
                    .find(|nodes| !nodes.is_empty())
                    .map_or(RegistryError::OwnerUnreachable, RegistryError::NodesDown)
            })?;
        let region = |node| topology.nodes.get(&node).map(|known| &known.profile.region);
        inside.retain(|node| region(*node) == region(nearest));
        Ok(inside[rand::random_range(0..inside.len())])
    }

    /// Returns true if this node cannot store an upload now, although it can pass one on to another node.
    fn should_forward_uploads(&self) -> bool {
        self.blobs.stalled_directory().is_some() || self.is_bucket_failing()
    }

    pub(crate) fn is_bucket_failing(&self) -> bool {
        let mut obstacles = self.replication.obstacles().into_iter();
        obstacles.any(|obstacle| obstacle.cause == Cause::BucketFailing)
    }

    /// Returns whether another node reports that it can store an upload, or `None` if there is no report. The causes
    /// `ConnectionLimit`, `Comparing` and `Refilling` are ignored, because they only affect that node's own clients.
    fn takes_uploads(&self, node: NodeId) -> Option<bool> {
        let causes = self.replication.obstacles_of(node)?.of_pushes;
        Some(causes.iter().all(|cause| {
            matches!(
                cause,
                Cause::ConnectionLimit | Cause::Comparing | Cause::Refilling
            )
        }))
    }

    /// Like [`Registry::run`], for a task that writes to the blob disk. If that disk hangs, the client gets an error and
    /// can try another node. A task that has already started still runs to its end.
    pub(crate) async fn run_on_disk<T: Send + 'static>(
        &self,
        name: &'static str,
        task: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Result<T> {
        tokio::select! {
            biased;
            () = lasts(|| self.blobs.stalled_directory().is_some()) => Err(RegistryError::Unwritable),
            outcome = self.run(name, task) => outcome,
        }
    }
}

/// Completes when `has_fault` has returned true for [`FAULT_PATIENCE_SECONDS`] without a break.
pub(crate) async fn lasts(has_fault: impl Fn() -> bool) {
    let mut seconds = 0;
    while seconds < FAULT_PATIENCE_SECONDS {
        tokio::time::sleep(Duration::from_secs(1)).await;
        seconds = if has_fault() { seconds + 1 } else { 0 };
    }
}
