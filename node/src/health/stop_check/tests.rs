use metadata::profile::BlobDuty;

use super::*;
use crate::health::survey::tests::{ids, survey};

impl StopRule {
    /// Returns the rule for a cluster whose autopilot is off.
    pub(in crate::health) fn of(survey: Survey) -> StopRule {
        StopRule {
            survey,
            autopilot_voters: 0,
        }
    }
}

fn healthy() -> Survey {
    survey(3, &[1, 2])
}

fn with_voters(sets: &[&[u64]]) -> Survey {
    Survey {
        voter_sets: sets.iter().map(|set| ids(set)).collect(),
        ..healthy()
    }
}

/// Makes `node` stop hearing `other`.
fn deaf(mut survey: Survey, node: u64, other: u64) -> Survey {
    survey.report(node).hears.remove(&NodeId(other));
    survey
}

fn verdict(check: &StopCheck) -> &'static str {
    match (check.may_stop, check.is_permanent) {
        (true, false) => "yes",
        (false, false) => "not yet",
        (false, true) => "never",
        (true, true) => "contradictory",
    }
}

#[test]
fn any_node_may_stop_with_a_linked_quorum_and_two_copies_that_count() {
    let mut offering = survey(2, &[3]).replaced(3);
    offering.report(4).awaits_offer = true;
    let reporting = |cause| healthy().reporting(2, cause);
    for (why, survey, expected) in [
        ("all is well", healthy(), "yes"),
        ("in the bucket", survey(1, &[NodeId::BUCKET.0]), "yes"),
        ("a holder refills", reporting(Cause::Refilling), "yes"),
        ("a spare is cut off a voter", deaf(healthy(), 4, 1), "yes"),
        ("a link is cut one way", deaf(healthy(), 1, 2), "not yet"),
        ("a voter is silent", healthy().silent(3), "not yet"),
        ("a voter lags", reporting(Cause::Consensus), "not yet"),
        (
            "a disk may be empty",
            reporting(Cause::Comparing),
            "not yet",
        ),
        ("repair is under way", survey(2, &[1]), "not yet"),
        (
            "a holder is replaced",
            survey(2, &[1, 4]).replaced(4),
            "not yet",
        ),
        ("a rejoined node may have the blobs", offering, "not yet"),
        ("lost with a node", survey(2, &[4]).replaced(4), "never"),
        ("one copy by choice", survey(1, &[1]), "never"),
        ("two voters for good", with_voters(&[&[1, 2]]), "never"),
        (
            "the voters change",
            with_voters(&[&[1], &[1, 2, 3]]),
            "not yet",
        ),
    ] {
        let check = StopRule::of(survey).check_all(0);
        assert_eq!(verdict(&check), expected, "{why}: {:?}", check.reasons);
    }
}

#[test]
fn a_cut_link_names_the_node_that_bridges_it() {
    let reasons = StopRule::of(deaf(healthy(), 1, 2)).check_all(0).reasons;
    assert!(reasons[0].contains("if node 3 stops"), "{reasons:?}");
}

#[test]
fn one_voter_that_reaches_a_majority_is_enough() {
    let four = || with_voters(&[&[1, 2, 3, 4]]);
    let needs_vote = |survey| StopRule::of(survey).need_for(NodeId(4), |_| true).vote;
    assert!(!needs_vote(deaf(four(), 1, 2)));
    assert!(needs_vote(deaf(deaf(four(), 1, 2), 1, 3)));
}

#[test]
fn too_few_voters_are_temporary_while_autopilot_can_promote_spares() {
    for (autopilot_voters, expected) in [(0, "never"), (1, "never"), (5, "not yet")] {
        let rule = StopRule {
            survey: with_voters(&[&[1]]),
            autopilot_voters,
        };
        assert_eq!(verdict(&rule.check_all(0)), expected);
    }
}

#[test]
fn too_few_voters_are_temporary_while_pods_have_yet_to_join() {
    // A recovery has left the nodes 2 and 3 registered, and node 4 is an edge.
    let mut survey = with_voters(&[&[1]]).replaced(2).replaced(3);
    let edge = survey.topology.nodes.get_mut(&NodeId(4)).unwrap();
    edge.profile.blobs = BlobDuty::Cache;
    let rule = StopRule::of(survey);
    for (pods, expected) in [(0, "never"), (1, "never"), (2, "never"), (3, "not yet")] {
        let check = rule.check_all(pods);
        assert_eq!(verdict(&check), expected, "{pods} pods");
        let is_named = check.reasons.contains(&"2 pods have not joined yet".into());
        assert_eq!(is_named, pods == 3);
    }
}

#[test]
fn a_node_relies_only_on_the_nodes_that_stay() {
    let need = |survey, leaving| {
        let need = StopRule::of(survey).need_for(NodeId(1), |node| node != NodeId(leaving));
        (need.vote, need.last_copies)
    };
    assert_eq!(need(healthy(), 4), (false, 0));
    assert_eq!(need(healthy(), 3), (true, 0));
    assert_eq!(need(healthy(), 2), (true, 7));
    assert_eq!(need(survey(1, &[1, 4]), 4), (false, 7));
    assert_eq!(need(survey(1, &[1]), 4), (false, 0));
    assert_eq!(need(survey(2, &[4]), 4), (false, 0));
}

#[test]
fn a_corrupt_single_copy_does_not_hide_a_last_copy() {
    // Seven blobs are kept once by choice and are corrupt. Seven more have their second copy on a silent node.
    let mut both = survey(1, &[1]).silent(2);
    both.groups.extend(survey(1, &[1, 2]).groups);
    both.report(1).corrupt_last_copies = 7;
    let need = StopRule::of(both).need_for(NodeId(1), |_| true);
    assert_eq!(need.last_copies, 7);
}
