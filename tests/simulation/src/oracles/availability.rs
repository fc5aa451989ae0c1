//! If a quorum and enough holders can reach each other, a push through any of them succeeds.

use std::collections::BTreeSet;

use super::Probe;
use crate::cluster::Cluster;
use crate::facts::{Facts, Member, count_zones};
use crate::plan::{Goal, Role, TEAMS};
use crate::report::Rule;

/// The machines and teams whose pushes must work.
pub(super) fn promised(cluster: &Cluster, facts: &Facts) -> BTreeSet<(usize, &'static str)> {
    let mut promised = BTreeSet::new();
    for group in serving_groups(cluster, facts) {
        for team in TEAMS
            .into_iter()
            .filter(|team| has_enough_holders(cluster, facts, &group, team))
        {
            let has_room = group
                .iter()
                .filter(|machine| cluster.machines[**machine].parts().takes_blobs());
            promised.extend(has_room.map(|machine| (*machine, team)));
        }
    }
    promised
}

/// Autopilot may change the voters meanwhile, so a push counts only if it was promised before and after.
pub(super) fn check(
    cluster: &Cluster,
    before: &BTreeSet<(usize, &'static str)>,
    after: &Facts,
    probes: &[Probe],
) {
    let still = promised(cluster, after);
    for probe in probes {
        let target = (probe.machine, probe.team);
        if before.contains(&target) && still.contains(&target) {
            cluster.count("judged: promised pushes");
            if let Some((rule, detail)) = &probe.failure {
                let works_without_rule = |other: &Probe| {
                    other.machine == probe.machine
                        && after.rule(other.team).is_none()
                        && !matches!(other.failure, Some((Rule::Push, _)))
                };
                let is_for_rule = *rule == Rule::Push
                    && after.rule(probe.team).is_some()
                    && probes.iter().any(works_without_rule);
                cluster.found(
                    if is_for_rule {
                        Rule::PushUnderRule
                    } else {
                        *rule
                    },
                    detail.clone(),
                );
            }
        }
    }
}

/// The largest groups in which all reach each other and have a quorum.
fn serving_groups(cluster: &Cluster, facts: &Facts) -> Vec<Vec<usize>> {
    let mut groups = cliques(&facts.running(cluster), |one, other| {
        cluster.are_linked(one, other)
    });
    groups.retain(|group| facts.is_quorum(group));
    // Autopilot promises to move leadership only to a voting holder that reaches more voters and spares. Without one in every group,
    // the leader's groups serve.
    let leads = |machine: &usize| facts.member_on(*machine).map(|member| member.id) == facts.leader;
    let running = facts.running(cluster);
    let reach = |machine: usize| {
        let peers = running
            .iter()
            .filter(|other| cluster.machines[**other].role != Role::Edge);
        peers
            .filter(|other| **other == machine || cluster.are_linked(machine, **other))
            .count()
    };
    let leaders_reach = running.iter().copied().find(leads).map(reach);
    let reaches_all = |machine: usize| {
        groups.iter().all(|group| group.contains(&machine)) && Some(reach(machine)) > leaders_reach
    };
    let can_lead = |member: &&Member| member.is_holder && !member.is_draining;
    let mut leaders = facts
        .members
        .iter()
        .filter(can_lead)
        .filter_map(|member| member.machine)
        // A node whose blob disk hangs gives up leadership, however good its links are.
        .filter(|machine| !cluster.machines[*machine].parts().is_hung);
    if groups.len() > 1 && !leaders.any(|machine| facts.is_voter(machine) && reaches_all(machine)) {
        if groups.iter().any(|group| group.iter().any(leads)) {
            groups.retain(|group| group.iter().any(leads));
        } else {
            groups.truncate(1);
        }
    }
    groups
}

/// The sets of mutually linked machines to which no other can be added.
fn cliques(machines: &[usize], are_linked: impl Fn(usize, usize) -> bool) -> Vec<Vec<usize>> {
    let fits =
        |group: &[usize], machine: usize| group.iter().all(|other| are_linked(*other, machine));
    let mut groups = vec![Vec::new()];
    for machine in machines {
        let larger = groups
            .iter()
            .filter(|group| fits(group, *machine))
            .map(|group| [&group[..], &[*machine]].concat());
        groups.extend(Vec::from_iter(larger));
    }
    groups.retain(|group| {
        !machines
            .iter()
            .any(|machine| !group.contains(machine) && fits(group, *machine))
    });
    groups
}

/// By `placement.md` and `regions.md`. Where those leave room, this asks for more holders.
fn has_enough_holders(cluster: &Cluster, facts: &Facts, group: &[usize], team: &str) -> bool {
    let rule = facts.rule(team);
    let allowed = facts.holders_for(team);
    // A holder whose disk hangs must do no more harm than a dead one, so it counts as absent.
    let present = Vec::from_iter(allowed.iter().filter(|member| {
        member.machine.is_some_and(|machine| {
            group.contains(&machine) && !cluster.machines[machine].parts().is_hung
        })
    }));
    let has_room = |member: &Member| {
        member
            .machine
            .is_some_and(|machine| cluster.machines[machine].parts().takes_blobs())
    };
    let usable = Vec::from_iter(
        present
            .iter()
            .filter(|member| !member.is_draining && has_room(member)),
    );
    let present_regions = BTreeSet::from_iter(present.iter().map(|member| member.region));
    let usable_regions = BTreeSet::from_iter(usable.iter().map(|member| member.region));
    // A region or zone none of whose holders is here is lost, and lowers the number of copies to no fewer than two.
    let is_lost = |member: &Member| {
        let has_zone = facts.spans_zones() && member.zone.is_some();
        let is_zone_here = present
            .iter()
            .any(|one| one.named_zone() == member.named_zone());
        (facts.goal == Goal::Region && !present_regions.contains(&member.region))
            || (has_zone && !is_zone_here)
    };
    let outside_lost = allowed.iter().filter(|member| !is_lost(member)).count();
    let write_copies = facts.write_copies().max().unwrap_or(1);
    let needed = write_copies.min(outside_lost.max(2));
    let usable_zones = count_zones(usable.iter().map(|member| ***member));
    let present_zones = count_zones(present.iter().map(|member| **member));
    // A push waits for the copy of an only voter, since its spares do not count.
    let is_only_voter = |member: &&&Member| facts.voter_sets.iter().any(|set| *set == [member.id]);
    let is_usable = |member: &&Member| usable.iter().any(|one| one.id == member.id);
    usable.len() >= needed
        && allowed.iter().filter(is_only_voter).all(is_usable)
        && usable_regions.len() >= present_regions.len().min(2)
        && (!facts.spans_zones() || usable_zones >= present_zones.min(2))
        && rule.is_none_or(|rule| {
            !rule.per_region
                || rule
                    .regions
                    .iter()
                    .all(|region| usable_regions.contains(region))
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_cut_link_leaves_two_groups_that_overlap() {
        assert_eq!(cliques(&[0, 1, 2], |_, _| true), [[0, 1, 2]]);
        assert_eq!(
            cliques(&[0, 1, 2], |one, other| one + other != 1),
            [[0, 2], [1, 2]]
        );
        assert_eq!(cliques(&[0, 1], |_, _| false), [[0], [1]]);
    }
}
