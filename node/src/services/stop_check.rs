//! Decides whether a node can stop safely. `clusterctl health --wait` checks whether any one node could stop, at a time
//! when all nodes are ready. A terminating pod checks whether it can stop itself, at a time when other nodes may be
//! down.

use std::collections::BTreeSet;

use autopilot::Autopilot;
use input::plural;
use metadata::ids::NodeId;
use metadata::placement::Topology;
use metadata::profile::BlobDuty;
use metadata::query::BlobGroup;
use proto::admin::StopCheck;

use super::refill::attainable_copies;

/// The minimum number of voters that can tolerate a failure. With fewer voters, every voter is needed for the quorum.
const VOTERS_MIN: usize = 3;

/// Returns autopilot's maximum number of voters, or zero if autopilot is off. Returns `None` if the state cannot be read.
pub(crate) fn autopilot_voters(autopilot: &Autopilot) -> Option<usize> {
    let settings = autopilot.status().ok()?.settings?;
    Some(if settings.enabled {
        settings.max_voters as usize
    } else {
        0
    })
}

/// Returns true if a cluster with too few voters is expected to get more soon, because a membership change is in
/// progress or autopilot can promote enough nodes.
fn is_growing(voter_sets: &[Vec<NodeId>], autopilot_voters: usize, topology: &Topology) -> bool {
    let nodes = topology.nodes.values();
    let candidates =
        nodes.filter(|node| node.profile.blobs != BlobDuty::Cache && !node.state.is_draining);
    voter_sets.len() > 1 || candidates.count().min(autopilot_voters) >= VOTERS_MIN
}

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
        check.is_permanent = !is_growing(voter_sets, autopilot_voters, topology);
        check.reasons.push(format!(
            "the cluster has {}, so it loses quorum if a voter stops (at least three voters are needed)",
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

/// Marks a permanent failure as temporary if the StatefulSet has at least three pods and some have not joined yet,
/// for example after a recovery. Those pods may provide the missing voters, and room for the missing copies.
pub(crate) fn await_pods(
    check: &mut StopCheck,
    pods: usize,
    raft_members: &[NodeId],
    topology: &Topology,
) {
    // After a recovery, the topology still lists the old nodes, although they are no longer Raft members.
    let joined = topology
        .nodes
        .iter()
        .filter(|(id, node)| raft_members.contains(id) && node.profile.blobs != BlobDuty::Cache);
    let absent = pods.saturating_sub(joined.count());
    if check.is_permanent && pods >= VOTERS_MIN && absent > 0 {
        check.is_permanent = false;
        let absent = plural(absent as u64, "pod has", "pods have");
        check.reasons.push(format!("{absent} not joined yet"));
    }
}

/// The nodes that would still work if this node stopped.
#[derive(Debug, Default)]
pub(crate) struct Remaining {
    /// The nodes that have caught up with the leader and reach each other, so that they can elect a new leader.
    pub(crate) electors: BTreeSet<NodeId>,
    /// The nodes whose copies of blobs can be read.
    pub(crate) holders: BTreeSet<NodeId>,
}

/// Returns the reason why the cluster needs the node `me`, or `None` if that node may stop. It ignores the reasons that
/// [`check`] reports as permanent, because waiting would not remove them.
pub(crate) fn need_for(
    me: NodeId,
    remaining: &Remaining,
    voter_sets: &[Vec<NodeId>],
    autopilot_voters: usize,
    topology: &Topology,
    groups: &[BlobGroup],
) -> Option<String> {
    for voters in voter_sets.iter().filter(|voters| voters.contains(&me)) {
        let electors = voters
            .iter()
            .filter(|node| remaining.electors.contains(node));
        let (available, majority) = (electors.count(), voters.len() / 2 + 1);
        let can_improve =
            voters.len() >= VOTERS_MIN || is_growing(voter_sets, autopilot_voters, topology);
        if available < majority && can_improve {
            return Some(format!(
                "the quorum needs its vote: {} available, and {majority} are required",
                plural(available as u64, "other voter is", "other voters are")
            ));
        }
    }
    let is_elsewhere = |node: &NodeId| *node == NodeId::BUCKET || remaining.holders.contains(node);
    let only_here = groups.iter().filter(|group| {
        group.holders.contains(&me)
            && !group.holders.iter().any(is_elsewhere)
            && (group.holders.len() > 1 || attainable_copies(topology, group) > 1)
    });
    let blobs: u64 = only_here.map(|group| group.held.blobs).sum();
    (blobs > 0).then(|| {
        format!(
            "it has the only available copy of {}",
            input::counted(blobs, "blob")
        )
    })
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

    #[test]
    fn a_lack_of_voters_is_not_permanent_while_pods_have_yet_to_join() {
        let (mut topology, _) = cluster(2, &[1]);
        topology.nodes.retain(|node, _| *node == NodeId(1));
        for (pods, is_permanent) in [(0, true), (1, true), (2, true), (3, false)] {
            let mut check = check(&[vec![NodeId(1)]], 5, &topology, &[]);
            await_pods(&mut check, pods, &[NodeId(1)], &topology);
            assert_eq!((check.may_stop, check.is_permanent), (false, is_permanent));
            let reasons = check.reasons.join("; ");
            assert_eq!(
                reasons.ends_with("2 pods have not joined yet"),
                !is_permanent
            );
        }
    }

    #[test]
    fn only_registered_members_other_than_edges_count_as_pods_that_have_joined() {
        let (mut topology, _) = cluster(2, &[1]);
        topology.nodes.get_mut(&NodeId(4)).unwrap().profile.blobs = BlobDuty::Cache;
        for (why, members, is_permanent) in [
            ("a recovery left the old nodes registered", &[1][..], false),
            ("new members have yet to register", &[1, 1001, 1002], false),
            ("an edge is not a pod", &[1, 2, 4], false),
            ("all pods have joined", &[1, 2, 3], true),
        ] {
            let members = Vec::from_iter(members.iter().copied().map(NodeId));
            let mut check = check(&[vec![NodeId(1)]], 0, &topology, &[]);
            await_pods(&mut check, 3, &members, &topology);
            assert_eq!(check.is_permanent, is_permanent, "{why}");
        }
    }

    /// Returns the need for node 1, in a cluster whose voters are the nodes 1 to `voters`.
    fn need(
        (voters, autopilot_voters): (u64, usize),
        remaining: &[u64],
        (copies, holders): (u32, &[u64]),
    ) -> String {
        let (topology, group) = cluster(copies, holders);
        let nodes = BTreeSet::from_iter(remaining.iter().copied().map(NodeId));
        let remaining = Remaining {
            electors: nodes.clone(),
            holders: nodes,
        };
        let sets = [(1..=voters).map(NodeId).collect()];
        need_for(
            NodeId(1),
            &remaining,
            &sets,
            autopilot_voters,
            &topology,
            &[group],
        )
        .unwrap_or_default()
    }

    #[test]
    fn a_voter_is_needed_while_the_others_lack_a_majority_that_they_can_reach() {
        for (why, voters, remaining, is_needed) in [
            ("all are up", (3, 0), &[2, 3][..], false),
            ("one of three is down", (3, 0), &[2], true),
            ("a learner has no vote", (3, 0), &[2, 4], true),
            ("one of five is down", (5, 0), &[2, 3, 4], false),
            ("two of five are down", (5, 0), &[2, 3], true),
            ("two voters for good", (2, 0), &[2], false),
            ("autopilot will add voters", (1, 5), &[2, 3], true),
        ] {
            let need = need(voters, remaining, (2, &[2]));
            assert_eq!(need.contains("quorum"), is_needed, "{why}");
        }
    }

    #[test]
    fn a_holder_is_needed_while_it_has_the_only_available_copy_and_another_is_possible() {
        for (why, blobs, is_needed) in [
            ("another copy is available", (2, &[1, 2][..]), false),
            ("the other holder is down", (2, &[1, 4]), true),
            ("repair is under way", (2, &[1]), true),
            ("one copy by choice", (1, &[1]), false),
            ("no third holder is possible", (1, &[1, 4]), true),
            ("in the bucket", (2, &[1, NodeId::BUCKET.0]), false),
            ("held by others", (2, &[4]), false),
        ] {
            let need = need((3, 0), &[2, 3], blobs);
            assert_eq!(need.contains("copy of 7 blobs"), is_needed, "{why}");
        }
    }
}
