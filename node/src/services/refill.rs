//! Keeps a node that has rejoined with an empty disk from reporting ready too early. Otherwise, automation that waits
//! for the readiness probe could replace the next machine while that machine has the last copies of some blobs.

use std::sync::Arc;

use metadata::ids::NodeId;
use metadata::placement::Topology;
use metadata::profile::BlobDuty;
use metadata::query::{self, BlobGroup};
use metadata::view::{MetadataView, ViewError};
use parking_lot::Mutex;
use runtime::Shutdown;
use storage::blob::BlobStore;
use storage::error::BlobError;

/// The name under which the [`Stage`] is saved as a note in the blob store.
const NOTE: &str = "refill";
/// The number of reachable copies that a blob needs so that one more node can safely stop.
const SAFE_COPIES: usize = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// The refill check has passed, or the data directory was created by a version that had no such check.
    Passed = 0,
    /// The node started empty, and does not know yet whether it replaces an earlier node at the same address (a
    /// predecessor).
    New = 1,
    /// The node replaces an earlier node (its predecessor). This fact is saved, because the predecessor may be removed
    /// from the cluster before the refill check passes.
    Refilling = 2,
}

/// Tracks whether this node must still wait for repair to copy the blobs of the node that it replaces (its
/// predecessor). Clones share the same stage.
#[derive(Clone)]
pub(crate) struct Refill {
    stage: Arc<Mutex<Stage>>,
    blobs: Arc<dyn BlobStore>,
    /// A lock that is held while the stage is saved, so that an older stage cannot overwrite a newer one.
    saving: Arc<tokio::sync::Mutex<()>>,
}

impl Refill {
    /// Loads the saved stage from the blob store. `is_empty` is true if the node has not applied any log entry yet.
    pub(crate) async fn open(
        blobs: Arc<dyn BlobStore>,
        is_empty: bool,
    ) -> Result<Refill, BlobError> {
        let stage = match blobs.note(NOTE).await?.as_deref() {
            Some([2]) => Stage::Refilling,
            Some([1]) => Stage::New,
            _ if is_empty => {
                blobs.save_note(NOTE, vec![Stage::New as u8]).await?;
                Stage::New
            }
            _ => Stage::Passed,
        };
        Ok(Refill {
            stage: Arc::new(Mutex::new(stage)),
            blobs,
            saving: Arc::default(),
        })
    }

    pub(crate) fn has_passed(&self) -> bool {
        *self.stage.lock() == Stage::Passed
    }

    /// Returns the number of blobs that this node still waits for. If that number is zero and `is_current` is true,
    /// the check passes permanently. `is_current` says that `view` has caught up with the leader.
    pub(crate) fn lacking_blobs(
        &self,
        view: &dyn MetadataView,
        me: NodeId,
        is_current: bool,
        is_reachable: impl Fn(NodeId) -> bool,
        work: &Shutdown,
    ) -> Result<u64, ViewError> {
        let Some(own) = query::node(view, me)? else {
            return Ok(0);
        };
        let mut nodes = query::nodes(view)?;
        nodes.retain(|node| node.node < me && node.grpc_address == own.grpc_address);
        let predecessors = Vec::from_iter(nodes.iter().map(|node| node.node));
        let mut stage = self.stage.lock();
        let before = *stage;
        if before == Stage::New && !predecessors.is_empty() && own.profile.blobs == BlobDuty::Hold {
            *stage = Stage::Refilling;
        }
        let mut lacking = 0;
        if *stage == Stage::Refilling {
            let topology = Topology::load(view)?;
            lacking = count_lacking(
                topology,
                &query::blob_groups(view)?,
                &predecessors,
                is_reachable,
            );
        }
        if lacking == 0 && is_current {
            *stage = Stage::Passed;
        }
        if *stage != before {
            work.background("save the progress of refilling", self.clone().save());
        }
        Ok(lacking)
    }

    async fn save(self) {
        let _turn = self.saving.lock().await;
        let stage = *self.stage.lock();
        if let Err(error) = self.blobs.save_note(NOTE, vec![stage as u8]).await {
            tracing::warn!(%error, "failed to save the progress of refilling; the check repeats after a restart");
        }
    }
}

/// Counts the predecessors' blobs that have too few reachable copies. After the predecessors have been removed, their
/// blobs can no longer be identified, so every blob with too few reachable copies counts.
fn count_lacking(
    topology: Topology,
    groups: &[BlobGroup],
    predecessors: &[NodeId],
    is_reachable: impl Fn(NodeId) -> bool,
) -> u64 {
    let topology = predecessors
        .iter()
        .copied()
        .fold(topology, Topology::leaving);
    let is_lacking = |group: &&BlobGroup| {
        let mut others = group.holders.clone();
        others.retain(|node| !predecessors.contains(node));
        let is_inherited = predecessors.is_empty() || others.len() < group.holders.len();
        // A blob without other holders is lost or still being restored, so repair cannot make a copy of it.
        if !is_inherited || others.is_empty() || others.contains(&NodeId::BUCKET) {
            return false;
        }
        let reachable = others.iter().filter(|node| is_reachable(**node)).count();
        reachable < attainable_copies(&topology, group).min(SAFE_COPIES)
    };
    groups
        .iter()
        .filter(is_lacking)
        .map(|group| group.held.blobs)
        .sum()
}

/// Returns the number of copies that the group's blobs will have once repair has finished.
pub(super) fn attainable_copies(topology: &Topology, group: &BlobGroup) -> usize {
    let missing = topology.missing(&group.rules, &group.holders);
    topology.lasting(&group.rules, &group.holders).len() + missing as usize
}

#[cfg(test)]
pub(super) mod tests {
    use metadata::placement::Standing;
    use metadata::record::BlobGroupRecord;
    use oci::RepositoryName;

    use super::*;

    /// Returns a cluster of four holders, and a group of seven blobs on `holders`.
    pub(in crate::services) fn cluster(copies: u32, holders: &[u64]) -> (Topology, BlobGroup) {
        let mut topology = Topology::default();
        (topology.copies, topology.write_copies) = (copies, 1);
        topology
            .nodes
            .extend((1..=4).map(|node| (NodeId(node), Standing::default())));
        let group = BlobGroup {
            rules: vec![topology.rule_of(&RepositoryName::parse("app").unwrap())],
            holders: holders.iter().copied().map(NodeId).collect(),
            held: BlobGroupRecord { blobs: 7, bytes: 7 },
        };
        (topology, group)
    }

    #[test]
    fn a_node_waits_for_the_inherited_blobs_that_one_more_stop_would_put_out_of_reach() {
        // Node 4 has replaced node 3.
        for (why, copies, holders, silent, expected) in [
            ("two other copies", 3, &[1, 2, 3][..], 0, 0),
            ("one of them is out of reach", 3, &[1, 2, 3], 2, 7),
            ("one other copy", 2, &[1, 3], 0, 7),
            ("repair has made the second", 3, &[1, 3, 4], 0, 0),
            ("the target is one", 1, &[1, 3], 0, 0),
            ("lost", 2, &[3], 0, 0),
            ("being restored", 2, &[], 0, 0),
            (
                "in the bucket",
                2,
                &[NodeId::BUCKET.0, 3],
                NodeId::BUCKET.0,
                0,
            ),
            ("never on the predecessor", 2, &[1], 0, 0),
        ] {
            let (topology, group) = cluster(copies, holders);
            let lacking = count_lacking(topology, &[group], &[NodeId(3)], |node| node.0 != silent);
            assert_eq!(lacking, expected, "{why}");
        }
        let (topology, group) = cluster(2, &[1]);
        assert_eq!(count_lacking(topology, &[group], &[], |_| true), 7);
    }
}
