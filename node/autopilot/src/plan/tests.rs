mod regions;
mod zones;

use proptest::prelude::*;

use super::*;

/// One word a node: Voter, spare or edge, then its zone and flags.
pub(crate) fn cluster(words: &str) -> Cluster {
    let node = |(id, word): (u64, &str)| {
        let has = |flag| word.contains(flag);
        let healths = [
            ('!', Health::Dead),
            ('=', Health::Replaced),
            ('?', Health::Unreachable { seconds_left: 1 }),
            ('~', Health::Stabilizing),
        ];
        let duties = [('e', BlobDuty::Cache), ('w', BlobDuty::None)];
        Node {
            id: NodeId(id),
            address: String::new(),
            profile: NodeProfile {
                region: word.matches('r').collect(),
                zone: word.matches(char::is_numeric).collect(),
                blobs: duties
                    .iter()
                    .find(|duty| has(duty.0))
                    .map_or(BlobDuty::Hold, |duty| duty.1),
                ..NodeProfile::default()
            },
            health: healths
                .iter()
                .find(|health| has(health.0))
                .map_or(Health::Stable, |health| health.1),
            reach: if has('>') {
                Reach::More
            } else if has('<') {
                Reach::Fewer
            } else {
                Reach::Same
            },
            cannot_lead: has('%'),
            is_terminating: has('T'),
            is_heard: has('h'),
            is_voter: has('V'),
            is_draining: has('d') || has('D'),
            is_retired: has('D'),
            can_drain: true,
            is_down: false,
            is_leaving: has('-'),
            is_rebalanced: !has('+'),
            needed_blobs: u64::from(has('b')),
            last_copies: 0,
        }
    };
    Cluster {
        settings: AutopilotSettings {
            enabled: true,
            max_voters: 5,
            leader_region: "r".into(),
            replace_after_ms: 1,
        },
        leader: NodeId(1),
        nodes: (1..).zip(words.split_whitespace()).map(node).collect(),
        is_changing: false,
        missing_copies: 0,
        spreads_votes: false,
        spreads_over_zones: false,
    }
}

fn apply(cluster: &mut Cluster, action: &Action) {
    cluster
        .nodes
        .retain(|node| *action != Action::Remove(node.id));
    for node in &mut cluster.nodes {
        match action {
            Action::SetVoters { to, .. } => node.is_voter = to.contains(&node.id),
            Action::Transfer(id) => cluster.leader = *id,
            Action::MarkDown(id) if *id == node.id => node.is_down = true,
            Action::Drain(id) if *id == node.id => {
                (node.is_draining, node.is_retired) = (true, true)
            }
            Action::Reinstate(id) if *id == node.id => {
                (node.is_draining, node.is_retired) = (false, false)
            }
            Action::Rebalance(id) if *id == node.id => node.is_rebalanced = true,
            _ => {}
        }
    }
}

/// Every step with the cluster before it.
fn settle(cluster: &mut Cluster) -> Vec<(Cluster, Action)> {
    let mut steps = Vec::new();
    while let Some(action) = cluster.plan().action {
        steps.push((cluster.clone(), action.clone()));
        apply(cluster, &action);
        assert!(steps.len() < 40, "it does not settle: {action}");
    }
    steps
}

fn settle_safely(cluster: &mut Cluster) {
    for (mut step, action) in settle(cluster) {
        apply(&mut step, &action);
        assert!(tolerance(&step.voters()).is_some(), "{action}");
    }
}

#[test]
fn a_new_leader_does_not_call_a_node_unreachable_before_it_has_tried() {
    let mut cluster = cluster("Vr V V?");
    assert!(cluster.plan().waiting[0].starts_with("node 3 is unreachable"));
    cluster.is_changing = true;
    assert_eq!(cluster.plan().waiting, [""; 0]);
}

#[test]
fn clusters_settle_as_the_manual_says() {
    for (words, voters, leader, members) in [
        ("V s", "1", 1, 2),
        ("V s s~", "1", 1, 3),
        ("V s sT", "1", 1, 3),
        ("VT s s", "1, 2, 3", 1, 3),
        ("V s s s", "1, 2, 3", 1, 4),
        ("V s s s s s s", "1, 2, 3, 4, 5", 1, 7),
        ("V V", "1, 2", 1, 2),
        ("Vw V% V", "1, 2, 3", 3, 3),
        ("V V V? V", "1, 2, 4", 1, 4),
        ("V V V? s", "1, 2, 3", 1, 4),
        ("V V V? s s", "1, 2, 3", 1, 5),
        ("V V V? s s s", "1, 2, 3, 4, 5", 1, 6),
        ("V V V! s s", "1, 2, 4", 1, 4),
        ("V V V! s", "1, 2, 4", 1, 3),
        ("V V V!b s", "1, 2, 4", 1, 4),
        ("V V V! e e!", "1, 2, 3", 1, 5),
        ("V V V V! V!", "1, 2, 3, 4, 5", 1, 5),
        ("V V= V= s s", "1, 2, 3", 1, 5),
        ("V1 V1 V2 s3", "1, 3, 4", 1, 4),
        ("V1 V1 V2 s3w", "1, 2, 3", 1, 4),
        ("V sw sw", "1", 1, 3),
        ("Vw V V", "1, 2, 3", 2, 3),
        ("V Vrw Vr", "1, 2, 3", 3, 3),
        ("Vd V V s", "2, 3, 4", 2, 4),
        ("V V V! sD", "1, 2, 4", 1, 3),
        ("V V V! sd", "1, 2, 3", 1, 4),
        ("V V V!h s", "1, 2, 4", 1, 4),
        ("Vr V> V?h", "1, 2, 3", 2, 3),
        ("V Vr< V", "1, 2, 3", 1, 3),
        ("V- V V-?", "2", 2, 2),
        ("V V V? V- V-", "1, 2, 3", 1, 5),
        ("V- V- V- s", "4", 4, 4),
        ("V- V- V= s", "4", 4, 3),
        ("V V V- V- V- s~", "1, 2, 3, 4, 5", 1, 6),
    ] {
        let mut cluster = cluster(words);
        settle(&mut cluster);
        let now = list(cluster.voters().iter().map(|node| &node.id));
        assert_eq!(
            (&*now, cluster.leader.0, cluster.nodes.len()),
            (voters, leader, members),
            "{words}"
        );
    }
}

#[test]
fn only_a_reachable_spare_can_take_over_a_drained_vote() {
    for (words, expected) in [
        ("s", true),
        ("s~", true),
        ("sw", true),
        ("s?", false),
        ("sd", false),
        ("e", false),
        ("", false),
    ] {
        assert_eq!(
            has_spare(&cluster(&format!("Vd V V {words}"))),
            expected,
            "{words}"
        );
    }
    let after_an_election = Cluster {
        is_changing: true,
        ..cluster("V Vd V s?")
    };
    assert!(has_spare(&after_an_election));
}

const ANY: &str = "Vw?r?[1-3]?( (V|V|s|s|Vw|sw|e)r?[1-3]?[!=?~....][-dDb+....]{2}){0,8}";

proptest! {
    #![proptest_config(ProptestConfig::with_cases(5000))]

    #[test]
    fn no_step_risks_the_quorum_or_a_copy(words in ANY) {
        for (before, action) in settle(&mut cluster(&words)) {
            let node = |id: &NodeId| before.nodes.iter().find(|node| node.id == *id).unwrap();
            prop_assert!(tolerance(&before.voters()).is_some());
            match &action {
                Action::SetVoters { from, to } => {
                    let is_scaling_down = from.iter().any(|id| node(id).is_leaving);
let after = tolerance(&Vec::from_iter(to.iter().map(node)));
                    prop_assert!(after.is_some() && to.contains(&before.leader));
                    prop_assert!(is_scaling_down || to.len() < from.len() || after >= tolerance(&before.voters()));
                    prop_assert!(to.len() % 2 == 1 || (to.len() == 2 && from.len() >= 2) || (is_scaling_down && from.len() == 1));
                    prop_assert!(to.len() >= from.len().min(3) || words.contains('-'));
                    prop_assert!(to.difference(from).map(node).all(|new| new.health == Health::Stable && new.profile.blobs != BlobDuty::Cache));
                }
                Action::Transfer(id) => prop_assert!(node(id).is_voter && node(id).health.is_healthy()),
                Action::MarkDown(id) => prop_assert!(node(id).health.is_gone()),
                Action::Drain(id) => prop_assert!(node(id).is_leaving || node(id).health.is_gone()),
                Action::Remove(id) => prop_assert!(!node(id).is_voter && !node(id).health.is_reachable() && node(id).needed_blobs == 0),
                Action::Reinstate(id) | Action::Rebalance(id) => prop_assert_eq!(node(id).health, Health::Stable),
            }
        }
    }

    #[test]
    fn growth_leaves_a_spare_for_each_unreachable_voter(words in ANY, spreads_votes: bool) {
        let words = words.replace('-', "");
        let mut cluster = Cluster { spreads_votes, ..cluster(&words) };
        for node in &mut cluster.nodes {
            node.profile.region = node.profile.zone.clone();
        }
        for (before, action) in settle(&mut cluster) {
            if let Action::SetVoters { from, to } = action {
                let reachable = before.nodes.iter().filter(|node| node.health.is_reachable() && node.profile.blobs != BlobDuty::Cache);
                prop_assert!(to.len() <= from.len().max(reachable.count()), "{from:?} to {to:?}");
            }
        }
    }

    #[test]
    fn a_dead_voter_is_replaced_or_explained(words in ANY) {
        let mut cluster = cluster(&words);
        cluster.settings.leader_region.clear();
        settle(&mut cluster);
        prop_assert!(!cluster.voters().iter().any(|node| node.health.is_gone()) || !cluster.plan().waiting.is_empty());
    }

    #[test]
    fn it_changes_nothing_while_disabled(words in ANY) {
        let mut cluster = cluster(&words.replace(['-', 'D'], ""));
        cluster.settings.enabled = false;
        prop_assert_eq!(cluster.plan().action, None);
    }
}
