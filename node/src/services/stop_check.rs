//! Answers whether any one node may stop, provided that all nodes are ready. `clusterctl health --wait` waits for this.

use input::plural;
use metadata::ids::NodeId;
use metadata::placement::Topology;
use metadata::profile::BlobDuty;
use metadata::query::BlobGroup;
use proto::admin::StopCheck;

use super::refill::attainable_copies;

/// With fewer voters, every voter is needed for the quorum.
const VOTERS_MIN: usize = 3;

/// Checks whether any one node may stop. `voter_sets` has two sets during joint consensus. `autopilot_voters` is
/// autopilot's maximum number of voters, or zero if autopilot is off.
pub(crate) fn check(
    voter_sets: &[Vec<NodeId>],
    autopilot_voters: usize,
    topology: &Topology,
    groups: &[BlobGroup],
) -> StopCheck {
    let mut check = StopCheck::default();
    let voters = voter_sets.iter().map(Vec::len).min().unwrap_or(0);
    if voters < VOTERS_MIN {
        let nodes = topology.nodes.values();
        let candidates =
            nodes.filter(|node| node.profile.blobs != BlobDuty::Cache && !node.state.is_draining);
        let is_growing =
            voter_sets.len() > 1 || candidates.count().min(autopilot_voters) >= VOTERS_MIN;
        check.is_permanent = !is_growing;
        check.reasons.push(format!(
            "the cluster has {}, so stopping a voter ends the quorum; it needs at least three",
            input::counted(voters as u64, "voter")
        ));
    }
    let (mut waiting, mut single) = (0, 0);
    for group in groups
        .iter()
        .filter(|group| !group.holders.contains(&NodeId::BUCKET))
    {
        if topology.live_copies(&group.holders) != 1 {
            continue;
        } else if attainable_copies(topology, group) > 1 {
            waiting += group.held.blobs;
        } else {
            single += group.held.blobs;
        }
    }
    if waiting > 0 {
        let blobs = plural(waiting, "blob has", "blobs have");
        check.reasons.push(format!(
            "{blobs} only one copy so far; see `clusterctl repair status`"
        ));
    }
    if single > 0 {
        let blobs = plural(single, "blob is", "blobs are");
        check.is_permanent = true;
        check.reasons.push(format!(
            "{blobs} kept on only one node, because `replication.copies`, a placement rule or the \
             number of nodes allows no second copy"
        ));
    }
    check.may_stop = check.reasons.is_empty();
    check
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::services::refill::tests::cluster;

    #[test]
    fn a_node_may_stop_with_three_voters_and_two_copies_of_every_blob() {
        for (why, voters, autopilot_voters, copies, holders, expected) in [
            ("all is well", 3, 0, 3, &[1, 2][..], (true, false)),
            ("in the bucket", 3, 0, 1, &[NodeId::BUCKET.0], (true, false)),
            ("repair is under way", 3, 0, 2, &[1], (false, false)),
            ("one copy by choice", 3, 0, 1, &[1], (false, true)),
            ("two voters for good", 2, 0, 2, &[1, 2], (false, true)),
            (
                "autopilot is limited to one voter",
                1,
                1,
                2,
                &[1, 2],
                (false, true),
            ),
            (
                "autopilot will add voters",
                1,
                5,
                2,
                &[1, 2],
                (false, false),
            ),
        ] {
            let (topology, group) = cluster(copies, holders);
            let voters = [(1..=voters).map(NodeId).collect()];
            let check = check(&voters, autopilot_voters, &topology, &[group]);
            assert_eq!((check.may_stop, check.is_permanent), expected, "{why}");
        }
    }
}
