use super::*;

/// One node a word, each in a zone of its own. `asia?` is a witness, and `-` has no region.
fn spanning(words: &str, write_copies: u32, terms: &[PlacementTerms]) -> Topology {
    let places = Vec::from_iter(
        words
            .split(' ')
            .map(|word| (word.trim_matches(['?', '-']), "")),
    );
    let mut topology = topology(&places, terms);
    for (node, word) in topology.nodes.values_mut().zip(words.split(' ')) {
        if word.ends_with('?') {
            node.profile.blobs = BlobDuty::None;
        }
    }
    Topology {
        write_copies,
        goal: Some(Goal::Region),
        caps_write_copies: true,
        ..topology
    }
}

fn accepts(topology: &Topology, rule: u64, holders: &[u64]) -> bool {
    topology
        .acknowledged(
            RuleId(rule),
            &Vec::from_iter(holders.iter().copied().map(NodeId)),
        )
        .is_met()
}

#[test]
fn a_push_waits_for_a_second_region_where_there_are_three() {
    for (words, write_copies, holders, is_met) in [
        ("eu eu us asia", 2, &[1, 2][..], false),
        ("eu eu us asia", 2, &[1, 3], true),
        ("eu eu us asia?", 2, &[1, 2], false),
        ("eu - us asia", 2, &[1, 2], false),
        ("eu eu us us", 2, &[1, 2], true),
        ("eu eu us? asia?", 2, &[1, 2], true),
        ("eu eu us asia", 1, &[1], true),
        ("eu eu us asia", 2, &[NodeId::BUCKET.0], true),
    ] {
        assert_eq!(
            accepts(&spanning(words, write_copies, &[]), 0, holders),
            is_met,
            "{words} {holders:?}"
        );
    }
    let mut topology = spanning(
        "eu eu us asia",
        2,
        &[terms(&["eu"], 0, Acknowledgement::Majority)],
    );
    assert!(accepts(&topology, 1, &[1, 2]), "residency comes first");
    topology.nodes.get_mut(&NodeId(4)).unwrap().profile.blobs = BlobDuty::Cache;
    assert!(
        accepts(&topology, 0, &[1, 2]),
        "an edge makes no third region"
    );
    for goal in [None, Some(Goal::Zone)] {
        assert!(accepts(
            &Topology {
                goal,
                ..spanning("eu eu us asia", 2, &[])
            },
            0,
            &[1, 2]
        ));
    }
}

#[test]
fn a_lost_region_lowers_pushes_and_nothing_else() {
    let rules = [
        terms(&["eu", "us"], 0, Acknowledgement::PerRegion),
        terms(&[], 0, Acknowledgement::All),
    ];
    let mut topology = spanning("eu eu us us asia?", 3, &rules);
    assert!(!accepts(&topology, 0, &[3, 4]));
    topology.lost_regions = vec!["eu".to_owned()];
    assert!(accepts(&topology, 0, &[3, 4]));
    assert!(!accepts(&topology, 0, &[3]), "never below two copies");
    assert!(!accepts(&topology, 0, &[1, 2]), "nobody could pull it");
    assert!(!accepts(&topology, 1, &[3, 4]) && !accepts(&topology, 2, &[3, 4]));
    assert_eq!(
        topology.missing(&DEFAULT, &ids([1, 2, 3])),
        0,
        "it starts no repair"
    );
    assert!(!topology.without(&DEFAULT, &ids([3, 4]), NodeId(1)).is_met());
    assert_eq!(
        [0, 1].map(|rule| topology.needed_and_lost(RuleId(rule))),
        [vec![], ids([1, 2]).to_vec()]
    );
    let (all, draining) = (ids([1, 2, 3, 4]), topology.clone().leaving(NodeId(4)));
    assert!(
        topology.surplus(&DEFAULT, &all, &all).is_empty() && !draining.is_settled(&DEFAULT, &all)
    );
    assert!(
        !draining
            .without(&DEFAULT, &ids([1, 2, 3]), NodeId(4))
            .is_met()
    );
    assert!(
        topology.is_only_in(&ids([1, 2]), Domain::Region("eu"))
            && topology.is_only_in(&all, Domain::Region("us"))
    );
    assert!(!topology.is_only_in(&ids([1, 2]), Domain::Node(NodeId(1))));

    for node in [1, 2] {
        topology
            .nodes
            .insert(NodeId(node), super::node(DOWN, "eu", ""));
    }
    assert!(accepts(&topology, 0, &[3, 4]) && topology.needed_and_down(RuleId::DEFAULT).is_empty());
    assert!(!topology.without(&DEFAULT, &ids([3, 4]), NodeId(1)).is_met());
    assert!(!topology.is_settled(&DEFAULT, &ids([1, 3, 4])));
}

#[test]
fn final_copies_go_to_regions_before_zones() {
    let three = spanning("eu eu eu us asia", 2, &[]);
    assert_eq!(three.choose(&DEFAULT, &ids([1]), &three.up()), ids([4, 5]));
    assert_eq!(
        three.surplus(&DEFAULT, &three.up(), &three.up()),
        ids([3, 2])
    );
    let two = spanning("eu eu eu us", 2, &[]);
    assert_eq!(two.choose(&DEFAULT, &ids([1]), &two.up()), ids([4, 2]));
    assert!(!two.without(&DEFAULT, &ids([1, 2, 3]), NodeId(4)).is_met());
}

#[test]
fn voters_elsewhere_do_not_stop_the_pushes_under_a_rule() {
    let rules = [
        terms(&["eu"], 0, Acknowledgement::Majority),
        terms(&["asia"], 0, Acknowledgement::Majority),
    ];
    let mut topology = Topology {
        goal: None,
        ..spanning("eu eu us us asia", 3, &rules)
    };
    assert!(accepts(&topology, 1, &[1, 2]) && topology.obstacle(&rules[0]).is_none());
    assert!(!accepts(&topology, 2, &[5]) && topology.obstacle(&rules[1]).is_some());
    topology.nodes.insert(NodeId(6), node(DOWN, "eu", ""));
    assert!(
        !accepts(&topology, 1, &[1, 2]),
        "a holder that is down still counts"
    );
    topology.nodes.remove(&NodeId(6));
    topology.caps_write_copies = false;
    assert!(
        !accepts(&topology, 1, &[1, 2]),
        "below level 5, apply decides as 0.3.0 does"
    );
}

#[test]
fn a_drain_lowers_the_write_copies_only_of_a_rule_that_could_be_set_without_the_node() {
    for (words, regions, copies, is_active, wanted) in [
        ("eu eu eu us us", &["eu"][..], 0, true, 2),
        ("eu eu eu us us", &["eu"], 0, false, 3),
        ("eu eu eu us us", &["eu"], 3, true, 3),
        ("eu eu eu eu us", &["eu"], 0, true, 3),
        ("eu eu us us us", &["eu"], 0, true, 2),
        ("eu eu asia us us", &["asia", "eu"], 0, true, 2),
        ("asia eu eu us us", &["asia", "eu"], 0, true, 3),
    ] {
        let rule = terms(regions, copies, Acknowledgement::Majority);
        let topology = Topology {
            drain_lowers_cap: is_active,
            ..spanning(words, 3, &[rule])
        };
        let least = topology.leaving(NodeId(1)).least_copies(&[RuleId(1)]);
        assert_eq!(least, wanted, "{words}, {regions:?}, {copies} copies");
    }
}

#[test]
fn a_machine_that_rejoins_counts_once_towards_the_write_copies() {
    use crate::command::Command;
    use crate::testing::{World, only_in, register_in, set_state};

    for (level, address, is_down, wanted) in [
        (6, 2, true, 2),
        (6, 2, false, 3),
        (6, 4, true, 3),
        (5, 2, true, 3),
    ] {
        let mut world = World::at_level(level);
        for (id, address) in [(1, 1), (2, 2), (4, address)] {
            let mut command = register_in(id, "eu", "");
            if let Command::RegisterNode(node) = &mut command {
                node.grpc_address = format!("node-{address}:5100");
                node.profile.feature_level = level;
            }
            world.done(command);
        }
        let rules = [world.set_rules(&[("eu/*", only_in(&["eu"]))]).rules[0].id];
        if is_down {
            world.done(set_state(2, DOWN));
        }
        let mut topology = Topology::load(&world.view).unwrap();
        topology.write_copies = 3;
        assert_eq!(topology.least_copies(&rules), wanted);
        assert_eq!(topology.is_settled(&rules, &ids([1, 4])), wanted == 2);
    }
}

#[test]
fn presence_goes_by_the_worst_that_is_known_of_a_node() {
    let mut topology = spanning("eu eu us asia asia", 2, &[]).leaving(NodeId(5));
    topology.lost_regions = vec!["eu".to_owned()];
    topology.nodes.get_mut(&NodeId(1)).unwrap().state.is_down = true;
    let topology = topology.seen_by(|node| node.0 > 3);
    let all = ids([1, 2, 3, 4, 5, NodeId::BUCKET.0]);
    assert_eq!(
        all.map(|node| topology.presence(node))[..4],
        [
            Presence::Down,
            Presence::Lost,
            Presence::Silent,
            Presence::Present
        ]
    );
    assert_eq!(topology.present(&all), all[3..]);
    assert_eq!(topology.live_copies(&all), 5);
}

#[test]
fn a_manifest_needs_a_copy_outside_the_lost_regions_from_level_6_on() {
    let mut topology = spanning(
        "eu eu us asia",
        2,
        &[terms(&["eu"], 0, Acknowledgement::Majority)],
    );
    topology.lost_regions = vec!["eu".to_owned()];
    for (needs_present_copy, is_met) in [(false, true), (true, false)] {
        topology.needs_present_copy = needs_present_copy;
        for (rule, is_in_use) in [(RuleId::DEFAULT, true), (RuleId(1), false)] {
            assert_eq!(
                topology
                    .for_manifest(rule, &ids([1, 2]), is_in_use)
                    .is_met(),
                is_met
            );
        }
    }
    assert!(
        topology
            .for_manifest(RuleId::DEFAULT, &ids([1, 3]), true)
            .is_met()
    );
}

#[test]
fn a_manifest_asks_for_the_fewest_copies_and_only_within_its_rule() {
    let rules = [terms(&["eu", "us"], 0, Acknowledgement::PerRegion)];
    let topology = spanning("eu eu us us asia", 3, &rules);
    let choose = |rule, holders: &[NodeId], order: &[NodeId]| {
        let chosen = topology.choose_for_manifest(RuleId(rule), holders, false, order)?;
        Some(Vec::from_iter(chosen.iter().map(|node| node.0)))
    };
    let all = ids([5, 2, 4, 3, 1]);
    assert_eq!(choose(0, &ids([1, 2, 3]), &all), Some(vec![]));
    assert_eq!(choose(0, &ids([1]), &all), Some(vec![5, 4]));
    assert_eq!(choose(1, &ids([1, 2]), &all), Some(vec![4]));
    assert_eq!(choose(1, &ids([1]), &ids([2, 5])), None);
}
