use proptest::collection::{btree_set, vec};
use proptest::prelude::*;

mod regions;
mod zones;

use super::*;
use crate::testing::{DOWN, DRAINING, UP};

fn node(state: NodeState, region: &str, zone: &str) -> Standing {
    let profile = NodeProfile {
        region: region.to_owned(),
        zone: zone.to_owned(),
        ..NodeProfile::default()
    };
    Standing { state, profile }
}

/// Nodes from 1 on, up, given as region and zone; R = 3, W = 2. Rules from 1 on.
fn topology(places: &[(&str, &str)], terms: &[PlacementTerms]) -> Topology {
    let nodes = places.iter().zip(1..);
    let rules = terms.iter().zip(1..).map(|(terms, id)| PlacementRule {
        id: RuleId(id),
        repositories: crate::pattern::RepositoryPattern::parse("*").unwrap(),
        terms: terms.clone(),
    });
    Topology {
        copies: 3,
        write_copies: 2,
        nodes: nodes
            .map(|((region, zone), id)| (NodeId(id), node(UP, region, zone)))
            .collect(),
        rules: PlacementRules {
            rules: rules.collect(),
            ..PlacementRules::default()
        },
        ..Topology::default()
    }
}

fn terms(regions: &[&str], copies: u32, acknowledgement: Acknowledgement) -> PlacementTerms {
    PlacementTerms {
        regions: regions.iter().map(|region| (*region).to_owned()).collect(),
        copies,
        acknowledgement,
    }
}

fn ids<const N: usize>(ids: [u64; N]) -> [NodeId; N] {
    ids.map(NodeId)
}

const DEFAULT: [RuleId; 1] = [RuleId::DEFAULT];

#[test]
fn copies_go_to_zones_that_have_none() {
    let places = [
        ("eu", "a"),
        ("eu", "a"),
        ("eu", "a"),
        ("eu", "b"),
        ("eu", "c"),
    ];
    let topology = topology(&places, &[]);
    let order = topology.up();
    assert_eq!(topology.choose(&DEFAULT, &ids([2]), &order), ids([4, 5]));
    // Enough copies in one zone leave two to make, and then two are too many: those of the full zone.
    assert_eq!(topology.missing(&DEFAULT, &ids([1, 2, 3])), 2);
    let all = ids([1, 2, 3, 4, 5]);
    assert_eq!(topology.surplus(&DEFAULT, &all, &order), ids([3, 2]));
    // The last copy of a zone is not spare while the others stand together.
    assert!(
        !topology
            .without(&DEFAULT, &ids([1, 2, 3]), NodeId(4))
            .is_met()
    );
    assert!(
        topology
            .without(&DEFAULT, &ids([1, 4, 5]), NodeId(2))
            .is_met()
    );
}

#[test]
fn a_zone_is_one_of_its_region_and_nodes_without_one_stand_alone() {
    let topology = topology(&[("eu", "1"), ("us", "1"), ("eu", ""), ("eu", "")], &[]);
    assert_eq!(topology.missing(&DEFAULT, &ids([1, 2, 3])), 0);
    assert_eq!(topology.missing(&DEFAULT, &ids([1, 3, 4])), 0);
}

#[test]
fn a_push_waits_for_what_its_rule_says() {
    let places = [("eu", ""), ("eu", ""), ("eu", ""), ("us", ""), ("us", "")];
    let both = ["eu", "us"];
    let mut topology = topology(
        &places,
        &[
            terms(&both, 0, Acknowledgement::PerRegion),
            terms(&["eu"], 0, Acknowledgement::All),
            terms(&[], 1, Acknowledgement::Majority),
            terms(&["us"], 0, Acknowledgement::All),
        ],
    );
    let tally = |topology: &Topology, rule, holders: &[NodeId]| {
        let tally = topology.acknowledged(RuleId(rule), holders);
        (tally.reached, tally.wanted)
    };
    assert_eq!(tally(&topology, 0, &ids([1, 2])), (2, 2));
    assert_eq!(tally(&topology, 1, &ids([1, 2, 3])), (3, 4), "none in us");
    assert_eq!(tally(&topology, 1, &ids([1, 4])), (2, 2));
    assert_eq!(tally(&topology, 2, &ids([1, 2, 4, 5])), (2, 3));
    assert_eq!(tally(&topology, 3, &ids([5])), (1, 1));
    assert_eq!(
        tally(&topology, 4, &ids([4, 5])),
        (2, 2),
        "us has no more nodes"
    );
    topology.nodes.insert(NodeId(5), node(DOWN, "us", ""));
    assert_eq!(tally(&topology, 4, &ids([4, 5])), (1, 2), "all are all");
    assert_eq!(tally(&topology, 9, &[]), (0, 0));
}

#[test]
fn nodes_that_are_down_are_needed_when_the_others_are_too_few() {
    let places = [("eu", ""), ("eu", ""), ("eu", ""), ("us", ""), ("us", "")];
    let mut topology = topology(
        &places,
        &[
            terms(&["eu"], 3, Acknowledgement::All),
            terms(&["eu"], 2, Acknowledgement::All),
            terms(&["eu", "us"], 0, Acknowledgement::PerRegion),
            terms(&["us"], 0, Acknowledgement::Majority),
        ],
    );
    let needed =
        |topology: &Topology| [0, 1, 2, 3, 4].map(|rule| topology.needed_and_down(RuleId(rule)));
    let none = Vec::<NodeId>::new;
    assert_eq!(needed(&topology), [none(), none(), none(), none(), none()]);
    topology.nodes.insert(NodeId(1), node(DOWN, "eu", ""));
    let first = vec![NodeId(1)];
    assert_eq!(needed(&topology), [none(), first, none(), none(), none()]);
    topology.nodes.insert(NodeId(4), node(DOWN, "us", ""));
    topology.nodes.insert(NodeId(5), node(DOWN, "us", ""));
    let us = ids([4, 5]);
    assert_eq!(topology.needed_and_down(RuleId(3)), us, "eu has a copy");
    assert_eq!(topology.needed_and_down(RuleId(4)), us);
    // One that drains makes no copy when it is back either.
    let leaving = topology.leaving(NodeId(5));
    assert_eq!(leaving.needed_and_down(RuleId(3)), ids([4]));
}

#[test]
fn a_node_that_has_not_said_where_it_is_stores_only_what_may_be_anywhere() {
    let majority = Acknowledgement::Majority;
    let topology = topology(
        &[("eu", "")],
        &[terms(&["eu"], 0, majority), terms(&[], 0, majority)],
    );
    let stored = [RuleId(1), RuleId(2)].map(|rule| topology.may_store(&[rule], NodeId(9)));
    assert_eq!(stored, [false, true]);
    assert!(!topology.may_hold(&[RuleId(2)], NodeId(9)));
}

#[test]
fn one_copy_may_serve_two_rules() {
    let places = [("eu", ""), ("eu", ""), ("us", ""), ("us", "")];
    let topology = topology(
        &places,
        &[
            terms(&["eu"], 2, Acknowledgement::Majority),
            terms(&[], 2, Acknowledgement::Majority),
        ],
    );
    let rules = [RuleId(1), RuleId(2)];
    let order = ids([4, 3, 2, 1]);
    assert_eq!(topology.choose(&rules, &[], &order), ids([2, 1]));
    let holders = ids([3, 1]);
    assert_eq!(topology.choose(&rules, &holders, &order), ids([2]));
    assert_eq!(topology.surplus(&rules, &ids([1, 2, 3]), &order), ids([3]));
}

fn any_topology() -> impl Strategy<Value = Topology> {
    let state = prop::sample::select(vec![UP, UP, UP, DOWN, DRAINING]);
    let region = prop::sample::select(vec!["", "eu", "us", "asia"]);
    let zone = prop::sample::select(vec!["", "a", "b"]);
    let nodes = vec((state, region, zone), 1..8);
    let regions = btree_set(prop::sample::select(vec!["eu", "us"]), 0..3);
    let rules = vec((regions, 0_u32..5, 0_u8..3), 2);
    let goal = prop::sample::select(vec![None, Some(Goal::Region)]);
    (nodes, rules, 1_u32..4, goal).prop_map(|(nodes, rules, copies, goal)| {
        let rules: Vec<PlacementTerms> = rules
            .into_iter()
            .map(|(regions, copies, acknowledgement)| {
                let regions: Vec<&str> = regions.into_iter().collect();
                let acknowledgement = match acknowledgement {
                    0 => Acknowledgement::All,
                    1 if !regions.is_empty() => Acknowledgement::PerRegion,
                    _ => Acknowledgement::Majority,
                };
                terms(&regions, copies, acknowledgement)
            })
            .collect();
        let nodes = nodes.into_iter().zip(1..);
        Topology {
            copies,
            goal,
            nodes: nodes
                .map(|((state, region, zone), id)| (NodeId(id), node(state, region, zone)))
                .collect(),
            ..topology(&[], &rules)
        }
    })
}

proptest! {
    /// Making what is missing and dropping what is too many comes to rest, with everything that the rules ask for.
    #[test]
    fn copies_come_to_rest(
        topology in any_topology(),
        holders in btree_set(1_u64..8, 0..8),
        rules in prop::sample::select(vec![vec![0], vec![1], vec![1, 2], vec![0, 1, 2]]),
        order in Just((1..8).map(NodeId).collect::<Vec<_>>()).prop_shuffle(),
    ) {
        let rules: Vec<RuleId> = rules.into_iter().map(RuleId).collect();
        let mut holders: Vec<NodeId> = holders.into_iter().map(NodeId).collect();
        holders.retain(|node| topology.nodes.contains_key(node));
        let chosen = topology.choose(&rules, &holders, &order);
        for node in &chosen {
            prop_assert!(topology.is_lasting(&rules, *node) && !holders.contains(node));
        }
        prop_assert_eq!(chosen.is_empty(), topology.is_complete(&rules, &holders));
        prop_assert_eq!(chosen.is_empty(), topology.missing(&rules, &holders) == 0);
        holders.extend(chosen);
        prop_assert!(topology.is_complete(&rules, &holders));
        for node in topology.surplus(&rules, &holders, &order) {
            // One after the other, as the log decides about them.
            holders.retain(|holder| *holder != node);
            prop_assert!(topology.without(&rules, &holders, node).is_met());
        }
        prop_assert!(topology.is_complete(&rules, &holders));
        prop_assert_eq!(topology.surplus(&rules, &holders, &order), []);
        prop_assert_eq!(topology.choose(&rules, &holders, &order), []);
    }
}

#[test]
fn a_rule_covers_another_whose_regions_are_all_its_own() {
    let majority = Acknowledgement::Majority;
    let rules = [
        terms(&["eu"], 0, majority),
        terms(&["eu", "us"], 0, majority),
    ];
    let topology = topology(&[("eu", "a")], &rules);
    let [eu, both] = [1, 2].map(RuleId);
    let covered = [
        (eu, eu, true),
        (eu, both, false),
        (eu, RuleId::DEFAULT, false),
        (both, eu, true),
        (RuleId::DEFAULT, both, true),
    ];
    for (rule, other, covers) in covered {
        assert_eq!(
            topology.covers(&[rule], other),
            covers,
            "{rule:?} {other:?}"
        );
    }
    assert!(topology.covers(&[eu, RuleId::DEFAULT], both));
    assert!(!topology.covers(&[], eu));
}
