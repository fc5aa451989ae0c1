use super::*;
use crate::pattern::RepositoryPattern;
use crate::placement::{Goal, PlacementRule, Standing};
use crate::record::BlobGroupRecord;
use crate::testing::only_in;

/// One voter a word, in that region; R = 3, W = 2.
fn topology(regions: &str) -> Topology {
    let mut topology = Topology::default();
    (topology.copies, topology.write_copies, topology.goal) = (3, 2, Some(Goal::Region));
    for (id, region) in (1..).zip(regions.split(' ')) {
        let mut node = Standing::default();
        node.profile.region = region.trim_matches('-').to_owned();
        topology.nodes.insert(NodeId(id), node);
    }
    topology
}

fn with_rule(mut topology: Topology, regions: &[&str]) -> Topology {
    topology.rules.rules.push(PlacementRule {
        id: RuleId(1),
        repositories: RepositoryPattern::parse("shop/*").unwrap(),
        terms: only_in(regions),
    });
    topology
}

fn group(rule: u64, holders: &[u64]) -> BlobGroup {
    BlobGroup {
        rules: vec![RuleId(rule)],
        holders: holders.iter().copied().map(NodeId).collect(),
        held: BlobGroupRecord { blobs: 7, bytes: 7 },
    }
}

fn risks(topology: &Topology, change: impl FnOnce(&mut Layout<'_>)) -> String {
    let (voters, cut_pairs) = ([1, 2, 3].map(NodeId), BTreeSet::new());
    let mut layout = Layout {
        topology,
        voters: &voters,
        groups: &[],
        cut_pairs: &cut_pairs,
        unwritable: &[],
        has_bucket: false,
    };
    change(&mut layout);
    layout.risks().join("\n")
}

#[test]
fn every_reason_against_survival_is_named_with_its_remedy() {
    let spread = topology("eu us asia eu");
    assert_eq!(risks(&spread, |_| {}), "");
    let changed = |change: fn(&mut Topology)| {
        let mut topology = spread.clone();
        change(&mut topology);
        topology
    };
    for (topology, expected) in [
        (
            topology("eu eu us"),
            "losing region eu stops the quorum; add a node or a witness in a third region",
        ),
        (
            topology("eu eu us asia"),
            "losing region eu stops the quorum; autopilot spreads",
        ),
        (topology("eu us asia -"), "node 4 has no region"),
        (
            with_rule(spread.clone(), &["eu"]),
            "losing region eu loses shop/*; a placement rule",
        ),
        (
            with_rule(spread.clone(), &["asia", "us"]),
            "losing region us stops pushes to shop/*",
        ),
        (
            changed(|topology| topology.goal = None),
            "eu can lose the latest pushes to all repositories; run `",
        ),
        (
            changed(|topology| topology.write_copies = 1),
            "these pushes wait for a single copy",
        ),
        (
            changed(|topology| topology.lost_regions = vec!["us".to_owned()]),
            "region us is lost",
        ),
        (
            changed(|topology| topology.lost_regions = vec!["us".to_owned()]),
            "losing region eu stops the quorum",
        ),
    ] {
        let found = risks(&topology, |_| {});
        assert!(found.contains(expected), "{expected}: {found}");
    }
    assert!(
        risks(&spread, |layout| layout.has_bucket = true)
            .starts_with("pushes are acknowledged by the bucket")
    );
}

#[test]
fn full_disks_and_stopped_rules_count_against_survival() {
    let (spread, full) = (topology("eu us asia eu"), |layout: &mut Layout<'_>| {
        layout.unwritable = &[NodeId(3)]
    });
    assert!(risks(&spread, full).contains("losing region eu stops pushes to all repositories"));
    let mut resident = with_rule(spread, &["eu"]);
    resident.lost_regions = vec!["eu".to_owned()];
    assert!(risks(&resident, |_| {}).starts_with("pushes to shop/* fail now"));
}

#[test]
fn older_blobs_and_cut_links_count_against_survival() {
    let (topology, voters) = (topology("eu us asia eu"), [1, 2, 3].map(NodeId));
    let layout = Layout {
        topology: &topology,
        voters: &voters,
        groups: &[group(0, &[1, 4]), group(0, &[1, 2])],
        cut_pairs: &BTreeSet::from([(NodeId(2), NodeId(3))]),
        unwritable: &[],
        has_bucket: false,
    };
    let fatal = Impact {
        stops_quorum: true,
        loses_blobs: 7,
        ..Impact::default()
    };
    assert_eq!(layout.impact(Domain::Region("eu")), fatal);
    assert_eq!(layout.impact(Domain::Region("us")), Impact::default());
    assert_eq!(layout.impact(Domain::Node(NodeId(4))), Impact::default());
}

#[test]
fn a_renamed_region_leaves_its_rule_unsatisfiable_and_its_copies_stuck() {
    let groups = [group(1, &[1, 2])];
    assert!(unsatisfiable(&with_rule(topology("eu eu us"), &["eu"]), &groups).is_empty());
    assert!(
        unsatisfiable(&with_rule(topology("us us eu eu"), &["eu"]), &groups).is_empty(),
        "they can move"
    );
    let problems = unsatisfiable(&with_rule(topology("west west us"), &["eu"]), &groups);
    assert!(problems[0].contains(r#"shop/* cannot be satisfied: no node of the region "eu""#));
    assert!(problems[1].starts_with("14 misplaced copies cannot move"));
}

#[test]
fn a_silent_voter_is_a_new_risk_beside_those_that_were_chosen() {
    let unexpected = |topology: &Topology| {
        let layout = Layout {
            topology,
            voters: &[1, 2, 3].map(NodeId),
            groups: &[],
            cut_pairs: &BTreeSet::new(),
            unwritable: &[],
            has_bucket: false,
        };
        assert!(!layout.risks().is_empty());
        let risks = layout.assess().into_iter().filter(|risk| !risk.is_chosen);
        Vec::from_iter(risks.map(|risk| risk.text))
    };
    let resident = with_rule(topology("eu us asia eu"), &["eu"]);
    assert_eq!(unexpected(&resident), [""; 0]);
    let alone = unexpected(&resident.clone().seen_by(|node| node == NodeId(1)));
    let blames_the_other = |risk: &String| risk.contains("us stops the quorum; voter 3 ");
    assert!(alone.iter().any(blames_the_other), "{alone:?}");
    let mut silent = resident.seen_by(|node| node != NodeId(3));
    assert_eq!(
        unexpected(&silent)[0],
        "losing region eu stops the quorum; voter 3 does not respond, so start or replace it"
    );
    silent.goal = Some(Goal::Zone);
    assert_eq!(unexpected(&silent), [""; 0]);
}
