//! Combines the statuses of all nodes into one health report.

use std::collections::{BTreeMap, HashSet};

use input::plural;
use metadata::mutant::Mutant;
use proto::admin::{HealthVerdict, JobStatus, Member, StatusReply, StopCheck};
use proto::status::{absent_line, differing, differing_replication};

use super::{backlog, edges};

const IN_PODS: &str = "the nodes run in pods, which have no shell; to replace a node, recover from quorum loss or restore, follow \
                       deploy/docs/kubernetes.md";

/// Builds the health report from this node's status (`own`) and the statuses of the other members that responded.
pub(crate) fn verdict(own: &StatusReply, others: &[StatusReply]) -> HealthVerdict {
    if !own.is_removed {
        return combine(own, others);
    }
    // Report only that this node was removed. The members refuse requests from a removed node, so the normal report
    // would wrongly show an outage.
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
    let has_quorum = same_cluster(own, others).any(StatusReply::has_quorum);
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
    for status in expected {
        problems.extend(status.unready_line());
        problems.extend(status.obstacle_lines());
    }
    let (mut warnings, mut jobs) = (differing_settings(own, &all), Vec::new());
    if !has_quorum {
        warnings.extend(unseen_quorum(own, &all));
    }
    warnings.extend(differing_trust(own, &all));
    warnings.extend(differing_timeouts(own, &all));
    warnings.extend(differing_node_settings(&all));
    warnings.extend(differing_read_only(own, &all));
    warnings.extend(writable_edges(own, &all));
    // Warn about the loss of a region or zone only if there is a quorum. During an outage, these warnings would
    // distract from its cause.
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
    warnings.extend(backlog::late_warnings(&jobs));
    warnings.extend(missing_copies(speaker, &jobs));
    if !problems.is_empty() && proto::status::pod_at(&own.grpc_address).is_some() {
        warnings.push(IN_PODS.to_owned());
    }
    deduplicate(&mut problems);
    deduplicate(&mut warnings);
    HealthVerdict {
        edges: edges::summary(own, &all),
        survival: speaker.survival.clone(),
        zone_survival: speaker.zone_survival.clone(),
        stop_check: Some(stop_check(own, others, problems.is_empty())),
        healthy: problems.is_empty(),
        has_quorum,
        problems,
        warnings,
        jobs,
    }
}

/// Missing copies are only a warning, because every push leaves a blob under-replicated for a moment.
fn missing_copies(speaker: &StatusReply, jobs: &[JobStatus]) -> Option<String> {
    let missing = speaker.totals.unwrap_or_default().missing_copies;
    let copies = plural(missing, "blob copy is", "blob copies are");
    let estimate = backlog::summary_of(jobs, "repair").map(|text| format!(": {text}"));
    let estimate = estimate.unwrap_or_default();
    (missing > 0).then(|| format!("{copies} missing and waiting to be replicated{estimate}"))
}

/// Combines the checks of the voters and spares. A node may stop only if the cluster is healthy and all of them agree,
/// because each one has the newest facts about its own disk and links.
fn stop_check(own: &StatusReply, others: &[StatusReply], is_healthy: bool) -> StopCheck {
    let statuses = same_cluster(own, others).filter(|status| !is_edge(own, status.node_id));
    let checks = statuses.filter_map(|status| {
        let mut check = status.findings.as_ref()?.stop_check.clone()?;
        // A node without a quorum, or one that is catching up, may have an outdated list of members.
        check.is_permanent &= status.has_quorum() && status.applied_index > 0;
        Some((
            (!check.may_stop, check.is_permanent, authority(status)),
            check,
        ))
    });
    let gravest = checks.max_by_key(|(gravity, _)| *gravity);
    let mut check = gravest.map(|(_, check)| check).unwrap_or_default();
    check.may_stop &= is_healthy;
    check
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
    let has_quorum = status.has_quorum();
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
            "node {} may just be cut off by a network partition, and the other voters may still \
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

/// Returns warnings for per-node settings that should be equal but differ.
fn differing_node_settings(all: &[&StatusReply]) -> Vec<String> {
    let mut values = BTreeMap::<_, Vec<_>>::new();
    for status in all {
        for one in &status.compared_settings {
            let nodes = values.entry((&one.key, &one.scope)).or_default();
            nodes.push((status.node_id, format!("has {}", one.value)));
        }
    }
    let values = values.into_iter();
    Vec::from_iter(values.flat_map(|((key, _), nodes)| differing(key, nodes)))
}

/// Returns warnings if only some nodes are in read-only mode, because pushes through a load balancer then fail at random.
fn differing_read_only(own: &StatusReply, all: &[&StatusReply]) -> Vec<String> {
    let nodes = all.iter().filter(|status| !is_edge(own, status.node_id));
    let modes = nodes.filter_map(|status| {
        let mode = if status.is_read_only()? {
            "is read-only and refuses pushes"
        } else {
            "is not read-only"
        };
        Some((status.node_id, mode.to_owned()))
    });
    differing("registry.read_only", modes.collect())
}

/// Returns a warning if only edges accept writes. The cluster is then meant to be read-only, but a tag can still be moved
/// or deleted through an edge.
fn writable_edges(own: &StatusReply, all: &[&StatusReply]) -> Option<String> {
    let is_core = |status: &&StatusReply| !is_edge(own, status.node_id);
    let (core, mut edges): (Vec<_>, Vec<_>) = all.iter().copied().partition(is_core);
    edges.retain(|edge| edge.is_read_only() == Some(false));
    let is_read_only = |status: &&StatusReply| status.is_read_only() == Some(true);
    (!edges.is_empty() && !core.is_empty() && core.iter().all(is_read_only)).then(|| {
        let ids = Vec::from_iter(edges.iter().map(|edge| edge.node_id.to_string()));
        format!(
            "the nodes that store blobs are read-only, but tags can still be changed through these edges: {}; set \
             registry.read_only on them too, or run `clusterctl maintenance on`",
            ids.join(", ")
        )
    })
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
    lines.extend(all.iter().all(|status| status.authorities.len() > 1).then(|| {
        "the nodes trust more than one cluster secret, so a rotation is unfinished and the old secret still works; run \
         `clusterctl certs rotate` again, with the same secret file".to_owned()
    }));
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
mod tests;
