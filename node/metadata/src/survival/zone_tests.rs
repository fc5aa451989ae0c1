use super::*;
use crate::pattern::RepositoryPattern;
use crate::placement::{Goal, PlacementRule, Standing};
use crate::profile::BlobDuty;

/// Each word is a node, written as `region/zone`. R is 3 and W is 2.
fn topology(words: &str) -> Topology {
    let mut topology = Topology::default();
    (topology.copies, topology.write_copies) = (3, 2);
    topology.spreads_over_zones = true;
    for (id, word) in (1..).zip(words.split(' ')) {
        let (region, zone) = word.split_once('/').unwrap();
        let mut node = Standing::default();
        (node.profile.region, node.profile.zone) = (region.to_owned(), zone.to_owned());
        topology.nodes.insert(NodeId(id), node);
    }
    topology.goal = (topology.regions().len() > 1).then_some(Goal::Region);
    topology
}

/// The first three nodes vote.
fn look<T>(topology: &Topology, cut: &[(u64, u64)], ask: impl FnOnce(&Layout<'_>) -> T) -> T {
    let cut_pairs = cut
        .iter()
        .map(|(one, other)| (NodeId(*one), NodeId(*other)));
    ask(&Layout {
        topology,
        voters: &[1, 2, 3].map(NodeId),
        groups: &[],
        cut_pairs: &cut_pairs.collect(),
        unwritable: &[],
        has_bucket: false,
    })
}

fn unexpected(topology: &Topology) -> Vec<String> {
    let risks = look(topology, &[], |layout| layout.assess_zones()).into_iter();
    risks
        .filter(|risk| !risk.is_chosen)
        .map(|risk| risk.text)
        .collect()
}

#[test]
fn three_zones_with_one_vote_each_have_no_risk() {
    for words in ["eu/a eu/b eu/c eu/a eu/a", "/a /b /", "eu/a us/a asia/a"] {
        assert_eq!(
            look(&topology(words), &[], |layout| layout.assess_zones()),
            [],
            "{words}"
        );
    }
}

#[test]
fn a_fatal_zone_is_named_with_its_remedy() {
    let changed = |words: &str, change: fn(&mut Topology)| {
        let mut topology = topology(words);
        change(&mut topology);
        topology
    };
    for (topology, expected) in [
        (
            changed("/a /a /b /c", |topology| {
                topology
                    .nodes
                    .get_mut(&NodeId(4))
                    .unwrap()
                    .state
                    .is_draining = true
            }),
            "losing zone a stops the quorum; fewer than three zones have a node that is neither down nor draining",
        ),
        (
            changed("/a /a /b /c", |topology| {
                let witnesses = topology.nodes.values_mut().skip(2);
                witnesses.for_each(|node| node.profile.blobs = BlobDuty::None);
            }),
            "losing zone a stops the quorum; add a storage node in a second zone",
        ),
        (
            topology("/a /a /b"),
            "losing zone a stops the quorum; add a node or a witness in a third zone",
        ),
        (
            topology("eu/a eu/a eu/b eu/c"),
            "losing zone eu/a stops the quorum; autopilot spreads the voters over the zones",
        ),
        (
            changed("/a /b /c /a", |topology| {
                topology.spreads_over_zones = false
            }),
            "losing zone a can lose the latest pushes to all repositories; finish the upgrade",
        ),
        (
            changed("eu/a eu/a us/a asia/a", |topology| {
                topology.goal = Some(Goal::Zone)
            }),
            "losing zone eu/a stops the quorum; this zone is the only one in its region",
        ),
        (
            changed("/a /b /c", |topology| {
                topology.lost_zones = vec!["a".to_owned()]
            }),
            "zone a is lost",
        ),
    ] {
        let found = unexpected(&topology);
        assert!(found[0].starts_with(expected), "{expected}: {found:?}");
    }
}

#[test]
fn the_goal_region_is_advised_only_where_there_are_three_regions() {
    for (words, is_advised) in [
        ("us/a us/a eu/a eu/b", false),
        ("us/a us/a eu/a asia/a", true),
    ] {
        let mut topology = topology(words);
        topology.goal = Some(Goal::Zone);
        let risks = unexpected(&topology).join("\n");
        assert!(risks.contains("only one in its region"), "{risks}");
        assert_eq!(
            risks.contains("placement goal region"),
            is_advised,
            "{risks}"
        );
    }
}

#[test]
fn with_one_named_zone_every_risk_is_chosen() {
    for words in ["/a /a /a", "/a /a /"] {
        assert!(!look(&topology(words), &[], |layout| layout.assess_zones()).is_empty());
        assert_eq!(unexpected(&topology(words)), [""; 0], "{words}");
    }
}

#[test]
fn a_zone_that_is_a_whole_region_repeats_the_words_of_the_region() {
    let topology = topology("eu/a eu/a us/a asia/a");
    let (regions, zones) = look(&topology, &[], |layout| {
        (layout.assess(), layout.assess_zones())
    });
    assert!(!zones.is_empty());
    assert_eq!(regions, zones);
}

#[test]
fn a_holder_that_is_reached_through_another_node_still_takes_pushes() {
    let mut topology = topology("eu/a us/a asia/a");
    topology.nodes.get_mut(&NodeId(3)).unwrap().profile.blobs = BlobDuty::None;
    topology.lost_regions = vec!["us".to_owned()];
    let risks = |topology: &Topology, cut| look(topology, cut, |layout| layout.risks().join("\n"));
    assert!(risks(&topology, &[]).contains("fail now"));
    assert!(risks(&topology, &[(1, 2), (2, 3)]).contains("fail now"));
    let detour = risks(&topology, &[(1, 2)]);
    assert!(!detour.contains("fail now"), "{detour}");
    assert!(
        detour.contains("asia stops the quorum; repair the link between nodes 1 and 2"),
        "{detour}"
    );
}

#[test]
fn a_cut_link_does_not_blame_a_zone_that_the_detour_avoids() {
    let mut topology = topology("/a /b /c /d");
    topology.write_copies = 3;
    let topology = topology.seen_by(|node| node != NodeId(2));
    let impact = look(&topology, &[(1, 2)], |layout| {
        layout.impact(Domain::Zone("", "d"))
    });
    assert_eq!(impact.stops_pushes, []);
}

#[test]
fn a_rule_that_allows_only_one_zone_is_a_chosen_risk() {
    let mut topology = topology("eu/a us/a asia/a eu/a");
    topology.goal = Some(Goal::Zone);
    topology.rules.rules.push(PlacementRule {
        id: RuleId(1),
        repositories: RepositoryPattern::parse("shop/*").unwrap(),
        terms: crate::testing::only_in(&["eu"]),
    });
    let mut risks = look(&topology, &[], |layout| layout.assess_zones());
    risks.retain(|risk| risk.text.contains("shop/*"));
    let text =
        "losing zone eu/a loses shop/*; a placement rule allows no other zone, so keep backups";
    assert_eq!(
        risks,
        [Risk {
            text: text.to_owned(),
            is_chosen: true
        }]
    );
}

#[test]
fn a_cluster_without_rules_is_not_advised_to_relax_one() {
    let mut topology = topology("/a /b /c");
    topology.nodes.get_mut(&NodeId(3)).unwrap().profile.blobs = BlobDuty::None;
    assert!(
        unexpected(&topology)[0].ends_with("add storage nodes with free space in the other zones")
    );
}

#[test]
fn a_drain_warns_only_if_it_takes_the_last_spare_copy() {
    let warning = |words: &str| {
        let mut topology = topology(words);
        assert_eq!(look(&topology, &[], |layout| layout.drain_warning()), None);
        topology
            .nodes
            .get_mut(&NodeId(3))
            .unwrap()
            .state
            .is_draining = true;
        look(&topology, &[], |layout| layout.drain_warning())
    };
    assert!(
        warning("/ / /")
            .unwrap()
            .starts_with("node 3 is draining, so pushes to all repositories stop")
    );
    assert_eq!(warning("/ / / /"), None);
    assert_eq!(
        warning("/a /a /b /c"),
        None,
        "pushes go on in zone a once zone c is lost"
    );
}
