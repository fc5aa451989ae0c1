//! Checks the votes of every small layout of zones, as it grows and as it loses a zone.

use super::*;

/// Joins one node for each word, in order. A word is `region/zone`, and a trailing `?` makes the node a witness.
fn grown(words: &[String], spreads_votes: bool) -> Cluster {
    let mut cluster = Cluster {
        spreads_votes,
        spreads_over_zones: true,
        ..cluster("")
    };
    cluster.settings.leader_region.clear();
    for (id, word) in (1..).zip(words) {
        let (region, zone) = word.trim_end_matches('?').split_once('/').unwrap();
        let mut node = super::cluster(if word.ends_with('?') { "sw" } else { "s" })
            .nodes
            .remove(0);
        (node.id, node.is_voter) = (NodeId(id), id == 1);
        (node.profile.region, node.profile.zone) = (region.to_owned(), zone.to_owned());
        cluster.nodes.push(node);
        settle_safely(&mut cluster);
    }
    cluster
}

fn from_words(words: &str, spreads_votes: bool) -> Cluster {
    grown(
        &Vec::from_iter(words.split(' ').map(str::to_owned)),
        spreads_votes,
    )
}

/// Returns the places of the voters, sorted.
fn votes(cluster: &Cluster) -> String {
    let place = |node: &&Node| format!("{}/{}", node.profile.region, node.profile.zone);
    let mut places = Vec::from_iter(cluster.voters().iter().map(place));
    places.sort();
    places.join(" ")
}

fn assert_spread(cluster: &Cluster, name: &str) {
    let healthy = cluster.nodes.iter().filter(|node| node.health.is_healthy());
    let zones = BTreeSet::from_iter(healthy.map(|node| &node.profile.zone));
    let voters = cluster.voters();
    for zone in zones.iter().filter(|_| zones.len() >= 3) {
        let there = voters.iter().filter(|node| node.profile.zone == **zone);
        assert!(
            2 * there.count() < voters.len(),
            "{name}: {}",
            votes(cluster)
        );
    }
}

#[test]
fn while_three_zones_are_healthy_none_has_a_majority() {
    let mut checked = 0;
    // Every sequence of five more nodes in four zones, of which the last zone has either holders or one witness.
    for (code, last) in (0..1024_usize).flat_map(|code| [(code, "eu/d"), (code, "eu/d?")]) {
        let zones = (0..5).map(|digit| ["eu/a", "eu/b", "eu/c", last][(code >> (2 * digit)) & 3]);
        let words = Vec::from_iter(["eu/a"].into_iter().chain(zones).map(str::to_owned));
        if words.iter().filter(|word| word.ends_with('?')).count() > 1 {
            continue;
        }
        let (mut cluster, name) = (grown(&words, false), words.join(" "));
        assert_spread(&cluster, &name);
        for node in cluster
            .nodes
            .iter_mut()
            .filter(|node| node.profile.zone == "b")
        {
            node.health = Health::Dead;
        }
        if tolerance(&cluster.voters()).is_some() {
            let healthy = cluster
                .voters()
                .into_iter()
                .find(|node| node.health.is_healthy());
            cluster.leader = healthy.unwrap().id;
            settle_safely(&mut cluster);
            assert_spread(&cluster, &format!("{name} without b"));
            checked += 1;
        }
    }
    assert!(checked > 1000, "{checked}");
}

#[test]
fn votes_follow_the_manual() {
    for (words, spreads_votes, expected) in [
        ("eu/a eu/b eu/c eu/a eu/a", false, "eu/a eu/b eu/c"),
        (
            "eu/a eu/a eu/a eu/b eu/b eu/c",
            false,
            "eu/a eu/a eu/b eu/b eu/c",
        ),
        ("/a /a /b /b /c?", false, "/a /a /b /b /c"),
        ("/a /a /b /c?", false, "/a /b /c"),
        ("/a /a /a /b /b", false, "/a /a /a /b /b"),
        ("/a /a /a /b /", false, "/ /a /a /a /b"),
        // Regions come first, and zones never move the quorum out of a region.
        ("eu/a eu/b eu/c us/a asia/a", true, "asia/a eu/a us/a"),
        ("eu/a eu/a eu/a eu/b us/a", true, "eu/a eu/b us/a"),
        (
            "eu/a eu/a eu/a us/a asia/a",
            false,
            "asia/a eu/a eu/a eu/a us/a",
        ),
    ] {
        assert_eq!(
            votes(&from_words(words, spreads_votes)),
            expected,
            "{words}"
        );
    }
}

#[test]
fn the_vote_of_a_dead_zone_moves_to_a_spare_but_that_of_a_silent_one_stays() {
    let mut cluster = from_words("/a /b /c /a /a", false);
    cluster.nodes[2].health = Health::Unreachable { seconds_left: 1 };
    settle_safely(&mut cluster);
    assert_eq!(votes(&cluster), "/a /b /c");
    cluster.nodes[2].health = Health::Dead;
    settle_safely(&mut cluster);
    assert_eq!(votes(&cluster), "/a /a /b");
}

#[test]
fn five_voters_become_three_only_from_the_feature_level() {
    let mut cluster = cluster("V1 V1 V1 V2 V3");
    assert_eq!(settle(&mut cluster).len(), 0);
    cluster.spreads_over_zones = true;
    settle_safely(&mut cluster);
    assert_eq!(votes(&cluster), "/1 /2 /3");
}
