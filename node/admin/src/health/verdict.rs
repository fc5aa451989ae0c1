//! Combines the statuses of all nodes into one health report.

use std::collections::HashSet;

use input::plural;
use metadata::mutant::Mutant;
use proto::admin::{HealthVerdict, JobStatus, Member, StatusReply};
use proto::status::{absent_line, differing, differing_replication};

use super::edges;

/// Builds the health report from this node's status (`own`) and the statuses of the other members that responded.
pub(crate) fn verdict(own: &StatusReply, others: &[StatusReply]) -> HealthVerdict {
    if !own.is_removed {
        return combine(own, others);
    }
    // The members refuse requests from a removed node, so its normal report would wrongly show an outage.
    let id = own.node_id;
    HealthVerdict {
        problems: vec![format!(
            "node {id} was removed from the cluster; ask a member of the cluster instead"
        )],
        ..HealthVerdict::default()
    }
}

fn combine(own: &StatusReply, others: &[StatusReply]) -> HealthVerdict {
    let mut all = Vec::from_iter(others.iter().chain([own]));
    all.sort_by_key(|status| status.node_id);
    let has_quorum = same_cluster(own, others).any(StatusReply::reaches_quorum);
    let has_responded = |id| same_cluster(own, others).any(|status| status.node_id == id);
    let speaker = &speaker(own, others).clone().confirmed_by(has_responded);
    let mut problems =
        Vec::from_iter((!has_quorum).then(|| "the cluster has no quorum".to_owned()));
    problems.extend(absent_members(own, &all));
    if Mutant::HealthIgnoresPeers.is_on() {
        all = vec![own];
    }
    let expected = all
        .iter()
        .filter(|status| !edges::is_returning(own, status.node_id));
    problems.extend(expected.filter_map(|status| status.unready_line()));
    let (mut warnings, mut jobs) = (differing_settings(own, &all), Vec::new());
    if !has_quorum {
        warnings.extend(unseen_quorum(own, &all));
    }
    warnings.extend(differing_trust(own, &all));
    warnings.extend(differing_timeouts(own, &all));
    // Without a quorum, the effects of further losses would only bury the cause of the outage.
    if has_quorum {
        warnings.extend(super::survival::warnings(speaker));
    }
    if let Some(findings) = &speaker.findings {
        problems.extend_from_slice(&findings.cluster_problems);
        warnings.extend_from_slice(&findings.cluster_warnings);
    }
    for status in &all {
        if let Some(findings) = &status.findings {
            problems.extend_from_slice(&findings.problems);
            jobs.extend_from_slice(&findings.jobs);
            warnings.extend_from_slice(&findings.warnings);
        } else if status.damaged_blobs > 0 {
            problems.push(format!(
                "node {} has damaged blobs; see `clusterctl repair status`",
                status.node_id
            ));
        }
    }
    jobs.sort_by(|a, b| a.name.cmp(&b.name));
    note_failed_jobs(&jobs, &mut problems, &mut warnings);
    // Missing copies are only a warning, because every push leaves a blob under-replicated for a moment.
    let missing = speaker.totals.unwrap_or_default().missing_copies;
    warnings.extend((missing > 0).then(|| {
        let copies = plural(missing, "blob copy is", "blob copies are");
        format!("{copies} missing and waiting to be replicated")
    }));
    deduplicate(&mut problems);
    deduplicate(&mut warnings);
    HealthVerdict {
        edges: edges::summary(own, &all),
        survival: speaker.survival.clone(),
        zone_survival: speaker.zone_survival.clone(),
        healthy: problems.is_empty(),
        has_quorum,
        problems,
        warnings,
        jobs,
    }
}

/// Adds a warning for each job that is retrying, and a problem for each job that counts as failing.
fn note_failed_jobs(jobs: &[JobStatus], problems: &mut Vec<String>, warnings: &mut Vec<String>) {
    for job in jobs.iter().filter(|job| job.failures > 0) {
        let lines = if job.is_failing {
            &mut *problems
        } else {
            &mut *warnings
        };
        lines.push(format!(
            "job {} is {} on node {}: {}",
            job.name, job.state, job.node_id, job.last_error
        ));
    }
}

/// Returns the statuses that have the same cluster ID as `own`. After a recovery, a node of another cluster may respond
/// at a member's address.
pub(crate) fn same_cluster<'a>(
    own: &'a StatusReply,
    others: &'a [StatusReply],
) -> impl Iterator<Item = &'a StatusReply> {
    let all = others.iter().chain([own]);
    all.filter(|status| status.cluster_id == own.cluster_id)
}

/// Chooses the node whose status supplies the cluster-wide part of the report.
pub(crate) fn speaker<'a>(own: &'a StatusReply, others: &'a [StatusReply]) -> &'a StatusReply {
    same_cluster(own, others)
        .filter(|status| status.findings.is_some())
        .max_by_key(|status| (authority(status), status.node_id))
        .unwrap_or(own)
}

/// Returns a sort key for how reliable a node's view of the cluster is. Leadership and quorum contact rank above the
/// applied index, because a node with broken network links can have the newest state and still fail to reach its peers.
fn authority(status: &StatusReply) -> (bool, bool, u64) {
    let has_quorum = status.reaches_quorum();
    let is_leader = has_quorum && status.leader_id == Some(status.node_id);
    (is_leader, has_quorum, status.applied_index)
}

/// Returns a warning if most voters did not respond. This node cannot tell dead voters from a network partition, and a
/// recovery during a partition would split the cluster.
fn unseen_quorum(own: &StatusReply, all: &[&StatusReply]) -> Option<String> {
    let voters = &own.voter_sets.last()?.nodes;
    let is_silent = |id: &&u64| all.iter().all(|status| status.node_id != **id);
    (voters.iter().filter(is_silent).count() > voters.len() / 2).then(|| {
        format!(
            "node {} may only be cut off by a network partition, and the other voters may still \
             have a quorum. Before you recover the cluster, run `clusterctl health` against \
             another voter",
            own.node_id
        )
    })
}

fn deduplicate(lines: &mut Vec<String>) {
    let mut seen = HashSet::new();
    lines.retain(|line| seen.insert(line.clone()));
}

fn is_edge(own: &StatusReply, id: u64) -> bool {
    own.members
        .iter()
        .any(|member| member.id == id && member.is_edge())
}

/// Returns warnings if the nodes have different Raft timeouts, because a node with shorter timeouts starts unnecessary
/// elections.
fn differing_timeouts(own: &StatusReply, all: &[&StatusReply]) -> Vec<String> {
    let nodes = all
        .iter()
        .filter(|status| !status.raft_timeouts.is_empty() && !is_edge(own, status.node_id));
    let timeouts = nodes.map(|status| (status.node_id, format!("has {}", status.raft_timeouts)));
    differing("[raft]", timeouts.collect())
}

fn absent_members(own: &StatusReply, all: &[&StatusReply]) -> Vec<String> {
    let is_excused = |member: &Member| own.tolerates_absence(member) && member.refusal.is_empty();
    let silent = own.members.iter().filter(|member| {
        !is_excused(member) && all.iter().all(|status| status.node_id != member.id)
    });
    let mut problems = Vec::from_iter(silent.map(|member| {
        let (id, address) = (member.id, &member.grpc_address);
        let mut others = own.members.iter();
        let successor = others.find(|other| other.id > id && other.grpc_address == *address);
        match (successor.filter(|_| !address.is_empty()), &*member.refusal) {
            (Some(new), _) => format!(
                "node {id} is gone: {address} has rejoined as node {}, perhaps because its disk \
                 was replaced. If autopilot is enabled, it will remove the old node. Otherwise, \
                 run `clusterctl member remove {id}`",
                new.id
            ),
            (None, "") => absent_line(id, "") + &edges::overdue(own, member),
            (None, refusal) => absent_line(id, refusal),
        }
    }));
    let foreign = all.iter().filter(|status| {
        ![&*own.cluster_id, &*status.cluster_id].contains(&"")
            && status.cluster_id != own.cluster_id
    });
    problems.extend(foreign.map(|status| {
        format!(
            "node {} belongs to another cluster, {}",
            status.node_id, status.cluster_id
        )
    }));
    problems
}

/// Returns warnings if the nodes differ in their TLS host names, cluster secrets or CAs. Behind a load balancer, such a
/// difference makes clients fail intermittently. Edges are allowed to have their own host names.
fn differing_trust(own: &StatusReply, all: &[&StatusReply]) -> Vec<String> {
    let hosts = all.iter().filter(|status| !is_edge(own, status.node_id));
    let hosts = hosts.filter_map(|status| {
        Some((
            status.node_id,
            format!("has [{}]", status.tls_hosts.as_ref()?),
        ))
    });
    let mut lines = differing("tls.hosts", hosts.collect());
    let others = all
        .iter()
        .filter(|status| status.authorities != own.authorities);
    lines.extend(others.map(|status| {
        format!(
            "nodes {} and {} differ in their cluster secrets or CAs, which is expected only \
             during a rotation; see `clusterctl certs status`",
            own.node_id, status.node_id
        )
    }));
    lines
}

fn differing_settings(own: &StatusReply, all: &[&StatusReply]) -> Vec<String> {
    let is_voter = |id| {
        own.members
            .iter()
            .any(|member| member.id == id && member.voter)
    };
    let voters = all.iter().filter(|status| is_voter(status.node_id));
    differing_replication(voters.copied())
}

#[cfg(test)]
mod tests {
    use proto::admin::Findings;

    use super::*;

    fn status(node_id: u64, findings: Findings) -> StatusReply {
        StatusReply {
            node_id,
            applied_index: node_id,
            ready: true,
            members: [1, 2]
                .map(|id| Member {
                    id,
                    ..Member::default()
                })
                .into(),
            findings: Some(findings),
            ..StatusReply::default()
        }
    }

    #[test]
    fn the_newest_state_speaks_for_the_cluster_and_each_node_for_itself() {
        let findings = |of_cluster: &str| Findings {
            problems: vec!["secret".to_owned()],
            cluster_problems: vec![of_cluster.to_owned()],
            ..Findings::default()
        };
        let (stale, fresh) = (status(1, findings("old")), status(2, findings("new")));
        assert_eq!(verdict(&stale, &[fresh]).problems, ["new", "secret"]);
        assert_eq!(
            verdict(&stale, &[]).problems,
            ["node 2 is unreachable", "old", "secret"]
        );
    }

    #[test]
    fn a_job_warns_until_it_counts_as_failing() {
        for (failures, is_failing, expected) in [
            (0, false, (true, 0)),
            (1, false, (true, 1)),
            (9, true, (false, 0)),
        ] {
            let jobs = vec![JobStatus {
                failures,
                is_failing,
                ..JobStatus::default()
            }];
            let other = status(
                2,
                Findings {
                    jobs,
                    ..Findings::default()
                },
            );
            let verdict = verdict(&status(1, Findings::default()), &[other]);
            assert_eq!((verdict.healthy, verdict.warnings.len()), expected);
        }
    }

    #[test]
    fn a_removed_node_does_not_judge_the_cluster() {
        let own = StatusReply {
            is_removed: true,
            has_quorum: Some(false),
            ..status(1, Findings::default())
        };
        let verdict = verdict(&own, &[]);
        assert!(!verdict.healthy);
        assert_eq!(
            verdict.problems,
            ["node 1 was removed from the cluster; ask a member of the cluster instead"]
        );
    }

    #[test]
    fn differing_secrets_clusters_and_hosts_are_named() {
        let node = |id, cluster_id: &str, hosts: &str| StatusReply {
            cluster_id: cluster_id.to_owned(),
            tls_hosts: Some(hosts.to_owned()),
            ..status(id, Findings::default())
        };
        let mut own = node(1, "ours", "a");
        assert!(verdict(&own, &[node(2, "ours", "a")]).warnings.is_empty());
        assert_eq!(
            verdict(&own, &[node(2, "ours", "a,b")]).warnings[1],
            "tls.hosts differs: node 2 has [a,b]"
        );
        assert_eq!(
            verdict(&own, &[node(2, "theirs", "a")]).problems,
            ["node 2 belongs to another cluster, theirs"]
        );
        own.members[1].refusal = "another secret".to_owned();
        assert_eq!(
            verdict(&own, &[]).problems,
            ["node 2 does not take part: another secret"]
        );
    }

    #[test]
    fn a_fatal_region_warns_unless_the_goal_is_a_zone() {
        for (goal, warnings) in [("region", 1), ("", 2), ("zone", 0)] {
            let survival = proto::admin::Survival {
                goal: goal.to_owned(),
                risks: vec!["eu".to_owned()],
                ..Default::default()
            };
            let speaker = StatusReply {
                survival: Some(survival),
                ..status(2, Findings::default())
            };
            let verdict = verdict(&status(1, Findings::default()), &[speaker]);
            assert_eq!((verdict.healthy, verdict.warnings.len()), (true, warnings));
            assert_eq!(verdict.survival.unwrap().risks, ["eu"]);
        }
    }

    #[test]
    fn an_unexpected_zone_risk_warns_once_and_only_with_a_quorum() {
        let warnings = |has_quorum: bool| {
            let mut own = status(1, Findings::default());
            own.has_quorum = Some(has_quorum);
            let regions = own.survival.get_or_insert_default();
            (regions.goal, regions.risks) = ("region".to_owned(), vec!["both".to_owned()]);
            let zones = own.zone_survival.get_or_insert_default();
            zones.unexpected_risks = vec!["both".to_owned(), "zone".to_owned()];
            zones.risks = [&zones.unexpected_risks[..], &["chosen".to_owned()]].concat();
            verdict(&own, &[]).warnings
        };
        assert_eq!(warnings(true), ["both", "zone"]);
        assert_eq!(warnings(false), [""; 0]);
    }

    #[test]
    fn survival_is_not_claimed_while_it_counts_on_a_node_that_did_not_respond() {
        let claims = |heard_nodes: &[u64], duty: &str, others: &[StatusReply]| {
            let mut own = status(3, Findings::default());
            own.members[1].duty = duty.to_owned();
            own.heard_nodes = heard_nodes.to_vec();
            own.survival.get_or_insert_default().can_lose_any_region = true;
            own.zone_survival.get_or_insert_default().can_lose_any_zone = true;
            let verdict = verdict(&own, others);
            let (regions, zones) = (verdict.survival.unwrap(), verdict.zone_survival.unwrap());
            assert_eq!(regions.can_lose_any_region, regions.risks.is_empty());
            assert_eq!(zones.can_lose_any_zone, zones.risks.is_empty());
            [regions.can_lose_any_region, zones.can_lose_any_zone]
        };
        let both = [1, 2].map(|id| status(id, Findings::default()));
        let first = &both[..1];
        assert_eq!(claims(&[1, 2], "hold", first), [false; 2]);
        assert_eq!(claims(&[1, 2], "none", first), [false; 2]);
        assert_eq!(claims(&[1, 2], "hold", &both), [true; 2]);
        assert_eq!(claims(&[1], "hold", first), [true; 2]);
        assert_eq!(claims(&[1, 2], "cache", first), [true; 2]);
    }

    #[test]
    fn the_leader_speaks_for_the_cluster_unless_it_has_lost_its_quorum() {
        let node = |id: u64, has_quorum| StatusReply {
            has_quorum: Some(has_quorum),
            leader_id: Some(1),
            applied_index: id,
            survival: Some(proto::admin::Survival {
                risks: vec![id.to_string()],
                ..Default::default()
            }),
            ..status(id, Findings::default())
        };
        for (leader_has_quorum, speaker) in [(true, "1"), (false, "2")] {
            let others = [node(1, leader_has_quorum), node(2, true)];
            assert_eq!(
                verdict(&node(3, false), &others).survival.unwrap().risks,
                [speaker]
            );
        }
    }

    #[test]
    fn a_node_that_misses_a_majority_says_that_it_may_be_cut_off() {
        let node = |id| {
            let mut node = status(id, Findings::default());
            node.has_quorum = Some(false);
            node.voter_sets.resize_with(1, Default::default);
            node.voter_sets[0].nodes = vec![1, 2, 3];
            node
        };
        assert!(verdict(&node(1), &[]).warnings[0].starts_with("node 1 may only be cut off"));
        assert!(verdict(&node(1), &[node(2)]).warnings.is_empty());
    }

    #[test]
    fn timeouts_that_differ_are_named_unless_an_edge_has_them() {
        let node = |id, timeouts: &str| StatusReply {
            raft_timeouts: timeouts.to_owned(),
            ..status(id, Findings::default())
        };
        let mut own = node(1, "short");
        assert!(verdict(&own, &[node(2, "")]).warnings.is_empty());
        assert_eq!(
            verdict(&own, &[node(2, "long")]).warnings[1],
            "[raft] differs: node 2 has long"
        );
        own.members[1].duty = "cache".to_owned();
        assert!(verdict(&own, &[node(2, "long")]).warnings.is_empty());
    }

    #[test]
    fn another_clusters_quorum_is_not_ours() {
        let own = StatusReply {
            ready: false,
            ..status(1, Findings::default())
        };
        let other = StatusReply {
            cluster_id: "recovered".to_owned(),
            ..status(2, Findings::default())
        };
        assert_eq!(
            verdict(&own, &[other]).problems[0],
            "the cluster has no quorum"
        );
    }

    #[test]
    fn a_replaced_disk_is_one_fault() {
        let member = |id| proto::admin::Member {
            id,
            grpc_address: "10.0.0.3:5100".to_owned(),
            refusal: "node ID mismatch".to_owned(),
            ..Default::default()
        };
        let own = StatusReply {
            node_id: 4,
            members: vec![member(3), member(4)],
            ..StatusReply::default()
        };
        let problems = absent_members(&own, &[&own]);
        assert_eq!(problems.len(), 1);
        assert!(problems[0].starts_with("node 3 is gone: 10.0.0.3:5100 has rejoined as node 4"));
    }
}
