//! Every small layout, through the loss and the return of each region, against a search over all sets of voters.

use std::collections::BTreeSet;

use metadata::ids::RuleId;
use metadata::pattern::RepositoryPattern;
use metadata::placement::{Domain, Goal, PlacementRule, PlacementTerms, Standing, Topology};
use metadata::query::BlobGroup;
use metadata::record::BlobGroupRecord;
use metadata::survival::{Impact, Layout};

use super::*;

const REGIONS: [&str; 4] = ["eu", "us", "asia", "africa"];

/// Up to four regions of up to three holders, alone, and with a witness in the first region or in one of its own.
fn layouts() -> Vec<Vec<NodeProfile>> {
    let profile = |region: &str, zone: usize, blobs| NodeProfile {
        region: region.to_owned(),
        zone: zone.to_string(),
        blobs,
        ..NodeProfile::default()
    };
    let sizes = (1..256).map(|code: usize| [0, 1, 2, 3].map(|digit| (code >> (2 * digit)) & 3));
    let mut layouts = Vec::new();
    for sizes in sizes.filter(|sizes| sizes.is_sorted_by(|a, b| a >= b)) {
        let holders = REGIONS.iter().zip(sizes).flat_map(|(region, size)| {
            (0..size).map(move |zone| profile(region, zone, BlobDuty::Hold))
        });
        for witness in [None, Some("eu"), Some("island")] {
            layouts.push(
                holders
                    .clone()
                    .chain(witness.map(|region| profile(region, 9, BlobDuty::None)))
                    .collect(),
            );
        }
    }
    layouts
}

/// Region by region, backwards, and zone by zone. A holder founds the cluster.
fn orders(layout: &[NodeProfile]) -> [Vec<NodeProfile>; 3] {
    let (mut backwards, mut by_zone) = (layout.to_vec(), layout.to_vec());
    backwards[1..].reverse();
    by_zone.sort_by(|a, b| a.zone.cmp(&b.zone));
    [layout.to_vec(), backwards, by_zone]
}

fn join(cluster: &mut Cluster, id: u64, profile: NodeProfile) {
    let spare = super::cluster("s").nodes.remove(0);
    cluster.nodes.push(Node {
        id: NodeId(id),
        profile,
        is_voter: id == 1,
        ..spare
    });
    settle_safely(cluster);
}

/// With the default R and W of a cluster that spans regions, and a rule for the first two regions.
fn topology(cluster: &Cluster, voters: &[&Node]) -> Topology {
    let holders = |nodes: &mut dyn Iterator<Item = &Node>| {
        u32::try_from(
            nodes
                .filter(|node| node.profile.blobs == BlobDuty::Hold)
                .count(),
        )
        .unwrap()
    };
    let mut topology = Topology::default();
    topology.copies = holders(&mut cluster.nodes.iter()).min(3);
    topology.write_copies =
        holders(&mut voters.iter().copied()).min(u32::try_from(voters.len()).unwrap().div_ceil(2));
    (topology.goal, topology.caps_write_copies) = (Some(Goal::Region), true);
    let standing = |node: &Node| {
        (
            node.id,
            Standing {
                profile: node.profile.clone(),
                ..Standing::default()
            },
        )
    };
    topology.nodes = cluster.nodes.iter().map(standing).collect();
    topology
}

fn with_layout<T>(
    topology: &Topology,
    voters: &[&Node],
    groups: &[BlobGroup],
    look: impl FnOnce(Layout<'_>) -> T,
) -> T {
    let voters = Vec::from_iter(voters.iter().map(|node| node.id));
    look(Layout {
        topology,
        voters: &voters,
        groups,
        cut_pairs: &BTreeSet::new(),
        unwritable: &[],
        has_bucket: false,
    })
}

/// Counted without the code under test: a majority and two holders remain without any region.
fn survives(cluster: &Cluster, voters: &[&Node]) -> bool {
    let holds = |node: &&Node| node.profile.blobs == BlobDuty::Hold;
    cluster
        .nodes
        .iter()
        .map(|node| &node.profile.region)
        .all(|lost| {
            let stays = |node: &&Node| node.profile.region != *lost;
            2 * voters.iter().copied().filter(stays).count() > voters.len()
                && cluster.nodes.iter().filter(holds).filter(stays).count() >= 2
        })
}

fn could_survive(cluster: &Cluster) -> bool {
    let mut sets =
        (1..1_u32 << cluster.nodes.len()).filter(|set| [3, 5].contains(&set.count_ones()));
    sets.any(|set| {
        let chosen = cluster
            .nodes
            .iter()
            .enumerate()
            .filter(|(bit, _)| set >> bit & 1 == 1);
        survives(cluster, &Vec::from_iter(chosen.map(|(_, node)| node)))
    })
}

/// The final copies of a blob that is pushed through each holder.
fn groups(topology: &Topology, rule: RuleId) -> Vec<BlobGroup> {
    let group = |first: NodeId| {
        let mut holders = topology.lasting(&[rule], &[first]);
        holders.extend(topology.choose(&[rule], &holders, &topology.up()));
        assert!(
            topology.acknowledged(rule, &holders).is_met(),
            "{holders:?} in {topology:?}"
        );
        BlobGroup {
            rules: vec![rule],
            holders,
            held: BlobGroupRecord { blobs: 1, bytes: 1 },
        }
    };
    topology.up().into_iter().map(group).collect()
}

fn check(cluster: &Cluster, is_possible: bool, name: &str) {
    let voters = cluster.voters();
    let mut topology = topology(cluster, &voters);
    let risks = with_layout(
        &topology,
        &voters,
        &groups(&topology, RuleId::DEFAULT),
        |layout| layout.risks(),
    );
    assert_eq!(
        (survives(cluster, &voters), risks.is_empty()),
        (is_possible, is_possible),
        "{name}: {risks:?}"
    );

    let terms = PlacementTerms {
        regions: vec!["eu".to_owned(), "us".to_owned()],
        ..PlacementTerms::default()
    };
    if !is_possible || topology.obstacle(&terms).is_some() {
        return;
    }
    let repositories = RepositoryPattern::parse("shop/*").unwrap();
    topology.rules.rules.push(PlacementRule {
        id: RuleId(1),
        repositories,
        terms,
    });
    for (lost, other) in [("eu", "us"), ("us", "eu"), ("asia", "")] {
        let left = topology
            .nodes
            .values()
            .filter(|node| node.holds() && node.profile.region == other)
            .count();
        let expected = Impact {
            stops_pushes: Vec::from_iter((left == 1).then_some(RuleId(1))),
            ..Impact::default()
        };
        let impact = with_layout(
            &topology,
            &voters,
            &groups(&topology, RuleId(1)),
            |layout| layout.impact(Domain::Region(lost)),
        );
        assert_eq!(impact, expected, "{name} without {lost}");
    }
}

/// The region stays away until autopilot has done all it does, and then its removed nodes rejoin under new IDs.
fn lose_and_return(mut cluster: Cluster, region: &str) -> Cluster {
    let lost = Vec::from_iter(
        cluster
            .nodes
            .iter()
            .filter(|node| node.profile.region == region)
            .cloned(),
    );
    for node in cluster
        .nodes
        .iter_mut()
        .filter(|node| node.profile.region == region)
    {
        node.health = Health::Dead;
    }
    cluster.leader = cluster
        .voters()
        .iter()
        .find(|node| node.health.is_healthy())
        .unwrap()
        .id;
    settle_safely(&mut cluster);
    for node in &mut cluster.nodes {
        (node.health, node.is_down) = (Health::Stable, false);
    }
    settle_safely(&mut cluster);
    for node in lost {
        if cluster.nodes.iter().all(|stayed| stayed.id != node.id) {
            join(&mut cluster, 100 + node.id.0, node.profile);
        }
    }
    cluster
}

#[test]
fn where_some_choice_survives_any_region_ours_does_and_elsewhere_the_loss_is_named() {
    let mut surviving = 0;
    for layout in layouts() {
        let mut is_possible = None;
        for order in orders(&layout) {
            let name = Vec::from_iter(
                order
                    .iter()
                    .map(|node| format!("{}/{}", node.region, node.zone)),
            )
            .join(" ");
            let mut cluster = Cluster {
                spreads_votes: true,
                ..super::cluster("")
            };
            cluster.settings.leader_region.clear();
            (1..)
                .zip(order)
                .for_each(|(id, profile)| join(&mut cluster, id, profile));
            let is_possible = *is_possible.get_or_insert_with(|| could_survive(&cluster));
            check(&cluster, is_possible, &name);
            surviving += usize::from(is_possible);
            let regions = BTreeSet::from_iter(
                layout
                    .iter()
                    .map(|node| &node.region)
                    .filter(|_| is_possible),
            );
            for region in regions {
                check(
                    &lose_and_return(cluster.clone(), region),
                    true,
                    &format!("{name} after {region}"),
                );
            }
        }
    }
    assert!(surviving > 200, "{surviving}");
}
