//! Chooses an odd number of voters, spread across regions and zones, while changing the current voters as little as
//! possible.

use std::collections::BTreeSet;

use metadata::mutant::Mutant;
use metadata::placement::{Domain, DomainKind, REGIONS_FOR_QUORUM};
use metadata::profile::BlobDuty;

use super::{Action, Cluster, Health, Node, tolerance};

pub(super) fn plan(cluster: &Cluster, waiting: &mut Vec<String>) -> Option<Action> {
    let current = cluster.voters();
    let is_scaling_down = current.iter().any(|node| node.is_leaving);
    if !cluster.settings.enabled && !is_scaling_down {
        return None;
    }
    let mut wanted = choose(cluster, is_scaling_down);
    let shrinks_early = wanted.len() < current.len()
        && cluster
            .nodes
            .iter()
            .any(|node| is_eligible(node) && !node.is_voter && node.health == Health::Stabilizing);
    let can_lead = |node: &&Node| node.is_voter && node.health.is_healthy();
    if is_scaling_down && tolerance(&wanted).is_some() && !wanted.iter().any(can_lead) {
        // None of the wanted voters can lead yet. Leadership can only be transferred to an existing voter, so the
        // leader remains a voter for one more step. A second old voter also stays if that is needed to keep the number
        // of voters odd.
        let mut interim = Vec::from_iter(current.iter().copied().filter(can_lead));
        interim.sort_by_key(|node| node.id != cluster.leader);
        wanted.extend(interim.into_iter().take(1 + wanted.len() % 2));
    }
    for node in wanted.iter().filter(|node| node.health.is_gone()) {
        waiting.push(format!(
            "voter {} is gone, and there is no stable spare node to replace it",
            node.id
        ));
    }
    if wanted.len() < 3
        && cluster
            .nodes
            .iter()
            .filter(|node| node.profile.blobs != BlobDuty::Cache && !node.is_leaving)
            .count()
            == 2
    {
        waiting
            .push("a cluster of two nodes cannot tolerate a failure; join a third node".to_owned());
    }
    let [from, to] =
        [&current, &wanted].map(|nodes| BTreeSet::from_iter(nodes.iter().map(|node| node.id)));
    if from == to {
        return None;
    }
    let is_urgent = current
        .iter()
        .any(|node| node.is_leaving || node.health.is_gone());
    // In a scale-down, it is enough that a majority of the new voters is healthy, because the departing voters will be
    // stopped anyway.
    let is_safe = tolerance(&wanted)
        >= if is_scaling_down {
            Some(0)
        } else {
            tolerance(&current)
        }
        || wanted.iter().all(|node| node.health.is_healthy());
    let (leader_stays, change) = (to.contains(&cluster.leader), Action::SetVoters { from, to });
    let successors = wanted.iter().copied().filter(can_lead);
    let obstacle = match successors.min_by_key(|node| cluster.leader_rank(node)) {
        None => "no healthy voter would remain",
        Some(_) if shrinks_early => "waiting for a spare node to become stable enough to promote",
        Some(_) if !is_safe => "some of the proposed voters are not healthy",
        Some(_) if cluster.is_changing && !is_urgent => {
            "the voters or the leader changed a moment ago"
        }
        Some(_) if leader_stays => return Some(change),
        Some(successor) => return Some(Action::Transfer(successor.id)),
    };
    waiting.push(format!("cannot {change} yet: {obstacle}"));
    None
}

fn is_unwanted(node: &Node) -> bool {
    node.health.is_gone() || node.is_draining
}

/// Returns true if the node is counted when deciding whether the cluster can have more voters. An unreachable voter is
/// not counted, because it may be dead. Increasing the number of voters would then use up the spare that is needed to
/// replace the dead voter.
fn supports_growth(node: &Node) -> bool {
    node.health.is_reachable() && !node.is_draining
}

/// Returns how many voters the cluster should have. Failures never lower this number, because the number of blob copies
/// depends on it and a dead voter may come back.
fn count(cluster: &Cluster, candidates: &[&Node]) -> usize {
    let usable = candidates.iter().filter(|node| supports_growth(node));
    let holders = usable
        .clone()
        .filter(|node| node.profile.blobs == BlobDuty::Hold)
        .count();
    // Witnesses (voters that store no blobs) must remain a minority.
    let possible = usable.count().min(2 * holders);
    let kept = cluster.voters().len().min(candidates.len());
    let limit = if cluster.settings.enabled {
        cluster.settings.max_voters as usize
    } else {
        kept
    };
    match possible.max(kept).min(limit) {
        2 if kept == 2 => 2,
        count if count.is_multiple_of(2) => count.saturating_sub(1),
        count => count,
    }
}

/// Returns the node's domain of this kind. It is `None` for a node without a region, so callers treat all such nodes as
/// one region.
fn domain_of(kind: DomainKind, node: &Node) -> Option<Domain<'_>> {
    kind.domain_of(node.id, &node.profile)
}

/// Returns the largest number of voters that meets two conditions: no single domain of this kind has a majority, and
/// most voters store blobs. Returns `None` if there is no such number, or if the voters need not be spread across such
/// domains.
fn count_across(kind: DomainKind, cluster: &Cluster, candidates: &[&Node]) -> Option<usize> {
    let usable = Vec::from_iter(candidates.iter().filter(|node| !is_unwanted(node)));
    let domains = BTreeSet::from_iter(usable.iter().map(|node| domain_of(kind, node)));
    let named = BTreeSet::from_iter(usable.iter().filter_map(|node| kind.named(&node.profile)));
    let is_wanted = match kind {
        DomainKind::Region => cluster.spreads_votes,
        DomainKind::Zone => cluster.spreads_over_zones && !Mutant::VotesIgnoreZones.is_on(),
    };
    if !is_wanted || !cluster.settings.enabled || named.len() < REGIONS_FOR_QUORUM {
        return None;
    }
    let seats = |minority: usize, is_counted: fn(&Node) -> bool| -> usize {
        let there = |domain: &Option<Domain<'_>>| {
            usable
                .iter()
                .filter(|node| domain_of(kind, node) == *domain && is_counted(node))
                .count()
        };
        domains
            .iter()
            .map(|domain| there(domain).min(minority))
            .sum()
    };
    let is_possible = |minority: &usize| {
        seats(*minority, |_| true) > 2 * minority
            && seats(*minority, |node| node.profile.blobs == BlobDuty::Hold) > *minority
    };
    let present = usable.iter().filter(|node| supports_growth(node)).count();
    let limit = present
        .max(cluster.voters().len())
        .min(cluster.settings.max_voters as usize);
    let largest = limit.saturating_sub(1) / 2;
    (1..=largest)
        .rev()
        .find(is_possible)
        .map(|minority| 2 * minority + 1)
}

fn is_eligible(node: &Node) -> bool {
    node.profile.blobs != BlobDuty::Cache && !node.is_draining && !node.is_leaving
}

/// Returns true if a non-voter could soon replace a draining voter. Just after the leader or the voters have changed,
/// any node that is not marked down counts as reachable, because a new leader does not know yet which nodes it can
/// reach.
pub(crate) fn has_spare(cluster: &Cluster) -> bool {
    let is_there =
        |node: &Node| node.health.is_reachable() || (cluster.is_changing && !node.is_down);
    cluster
        .nodes
        .iter()
        .any(|node| !node.is_voter && is_eligible(node) && is_there(node))
}

fn choose(cluster: &Cluster, is_scaling_down: bool) -> Vec<&Node> {
    let is_spare =
        |node: &Node| node.health == Health::Stable && is_eligible(node) && !node.is_terminating;
    let goes =
        |node: &Node| node.is_leaving || (is_scaling_down && node.health == Health::Replaced);
    let candidates = Vec::from_iter(
        cluster
            .nodes
            .iter()
            .filter(|node| (node.is_voter && !goes(node)) || is_spare(node)),
    );
    let spread = |kind: DomainKind| {
        let count = count_across(kind, cluster, &candidates)?;
        Some(pick(cluster, &candidates, count, Some(kind)))
    };
    if let Some(chosen) = spread(DomainKind::Region) {
        return chosen;
    }
    let chosen = pick(cluster, &candidates, count(cluster, &candidates), None);
    if has_dominant_zone(&chosen, &candidates) {
        spread(DomainKind::Zone).unwrap_or(chosen)
    } else {
        chosen
    }
}

/// Returns true if one zone has a majority of `voters`, and should give up votes.
///
/// If no other zone in the same region has a suitable candidate, the zone keeps its votes. Moving them to another
/// region would make every write wait for that region, and this cost is only accepted if the survival goal is `region`.
fn has_dominant_zone(voters: &[&Node], candidates: &[&Node]) -> bool {
    let shares_zone = |one: &Node, other: &Node| {
        domain_of(DomainKind::Zone, one) == domain_of(DomainKind::Zone, other)
    };
    voters.iter().any(|voter| {
        let votes = voters.iter().filter(|other| shares_zone(voter, other));
        let mut neighbours = candidates
            .iter()
            .filter(|other| other.profile.region == voter.profile.region);
        2 * votes.count() > voters.len()
            && neighbours.any(|other| !shares_zone(voter, other) && !is_unwanted(other))
    })
}

/// Picks the best `count` candidates. If `spread` is given, no domain of that kind gets a majority.
fn pick<'a>(
    cluster: &Cluster,
    candidates: &[&'a Node],
    count: usize,
    spread: Option<DomainKind>,
) -> Vec<&'a Node> {
    let mut candidates = candidates.to_vec();
    let mut chosen: Vec<&Node> = Vec::new();
    for _ in 0..count {
        candidates.sort_by_key(|node| {
            let neighbours = chosen
                .iter()
                .filter(|other| other.profile.region == node.profile.region);
            let in_zone = neighbours.clone().filter(|other| {
                !node.profile.zone.is_empty() && other.profile.zone == node.profile.zone
            });
            let is_full = |kind: DomainKind| {
                let there = chosen
                    .iter()
                    .filter(|other| domain_of(kind, other) == domain_of(kind, node));
                there.count() >= count / 2
            };
            let is_witness = node.profile.blobs == BlobDuty::None;
            (
                (
                    node.health.is_gone(),
                    node.is_draining,
                    spread.is_some_and(is_full),
                    // Prefer nodes that store blobs, because promoting a witness instead would reduce the number of
                    // copies that a push waits for.
                    is_witness && (!node.is_voter || spread.is_some()),
                ),
                in_zone.count(),
                (
                    !node.is_voter,
                    !node.health.is_healthy(),
                    cluster.leader_rank(node),
                    node.id != cluster.leader,
                ),
                // Prefer a node in a region that already has a voter, which keeps commit latency low.
                neighbours.count() == 0,
                node.id,
            )
        });
        chosen.push(candidates.remove(0));
    }
    chosen
}
