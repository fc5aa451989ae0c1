use super::*;

/// Each word is a node, written as `region/zone`. A trailing `?` makes it a witness.
fn zoned(words: &str, goal: Goal) -> Topology {
    let places = words
        .split(' ')
        .map(|word| word.trim_end_matches('?').split_once('/').unwrap());
    let mut topology = topology(&Vec::from_iter(places), &[]);
    for (node, word) in topology.nodes.values_mut().zip(words.split(' ')) {
        if word.ends_with('?') {
            node.profile.blobs = BlobDuty::None;
        }
    }
    Topology {
        goal: (topology.regions().len() > 1).then_some(goal),
        spreads_over_zones: true,
        ..topology
    }
}

fn accepts(topology: &Topology, holders: &[u64]) -> bool {
    let holders = Vec::from_iter(holders.iter().copied().map(NodeId));
    topology.acknowledged(RuleId::DEFAULT, &holders).is_met()
}

#[test]
fn a_push_waits_for_a_second_zone_where_three_are_named() {
    for (words, goal, holders, is_met) in [
        ("eu/a eu/a eu/b eu/c", Goal::Region, &[1, 2][..], false),
        ("eu/a eu/a eu/b eu/c", Goal::Region, &[1, 3], true),
        ("/a /a /b /c?", Goal::Zone, &[1, 2], false),
        ("/a /a /b /b", Goal::Zone, &[1, 2], true),
        ("/a /a /b /", Goal::Zone, &[1, 2], true),
        ("/a /a /b? /c?", Goal::Zone, &[1, 2], true),
        ("/a / /b /c", Goal::Zone, &[1, 2], true),
        ("eu/a eu/a eu/b us/a", Goal::Zone, &[1, 2], false),
        ("eu/a eu/a eu/b us/a", Goal::Zone, &[1, 4], true),
    ] {
        assert_eq!(
            accepts(&zoned(words, goal), holders),
            is_met,
            "{words} {holders:?}"
        );
    }
}

#[test]
fn zones_never_make_a_push_wait_for_another_region() {
    assert!(accepts(
        &zoned("eu/a eu/a us/a asia/a", Goal::Zone),
        &[1, 2]
    ));
    assert!(accepts(
        &zoned("eu/a eu/a us/a us/b", Goal::Region),
        &[1, 2]
    ));
    let regions_first = zoned("eu/a eu/b us/a asia/a", Goal::Region);
    assert!(!accepts(&regions_first, &[1, 2]));
}

#[test]
fn below_the_feature_level_zones_do_not_matter_for_a_push() {
    let older = Topology {
        spreads_over_zones: false,
        ..zoned("/a /a /b /c", Goal::Zone)
    };
    assert!(accepts(&older, &[1, 2]));
}

#[test]
fn two_zones_and_a_witness_take_pushes_without_one_zone_but_drop_no_copy() {
    let mut topology = zoned("eu/a eu/a eu/b eu/b eu/c?", Goal::Region);
    topology.write_copies = 3;
    assert!(!accepts(&topology, &[3, 4]));
    topology.lost_zones = vec!["us/a".to_owned(), "eu/ab".to_owned()];
    assert!(!accepts(&topology, &[3, 4]));
    topology.lost_zones = vec!["eu/a".to_owned()];
    assert!(accepts(&topology, &[3, 4]));
    topology.nodes.get_mut(&NodeId(5)).unwrap().profile.zone = "a".to_owned();
    assert!(topology.is_lost(NodeId(1)) && !topology.is_lost(NodeId(5)));
    topology.nodes.get_mut(&NodeId(5)).unwrap().profile.zone = "c".to_owned();
    assert!(!accepts(&topology, &[3]) && !accepts(&topology, &[1, 2]));
    assert_eq!(topology.present(&topology.up()), ids([3, 4]));
    assert!(!topology.durable(RuleId::DEFAULT, &ids([3, 4])).is_met());
    assert_eq!(
        topology.surplus(&DEFAULT, &ids([1, 2, 3, 4]), &topology.up()),
        []
    );
}
