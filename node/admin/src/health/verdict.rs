//! From the nodes' statuses to one verdict.

use std::collections::HashSet;

use proto::admin::{HealthVerdict, StatusReply};

/// `others` are the members that responded to the node whose status is `own`.
pub(crate) fn verdict(own: &StatusReply, others: &[StatusReply]) -> HealthVerdict {
    let mut all = Vec::from_iter(others.iter().chain([own]));
    all.sort_by_key(|status| status.node_id);
    let ours = all
        .iter()
        .copied()
        .filter(|status| status.cluster_id == own.cluster_id);
    // Version 0.1.0 only reports whether it is ready.
    let has_quorum = ours
        .clone()
        .any(|status| status.has_quorum.unwrap_or(status.ready));
    let newest = ours
        .filter(|status| status.findings.is_some())
        .max_by_key(|status| status.applied_index)
        .unwrap_or(own);
    let mut problems =
        Vec::from_iter((!has_quorum).then(|| "the cluster has no quorum".to_owned()));
    let silent = own
        .members
        .iter()
        .filter(|member| all.iter().all(|status| status.node_id != member.id));
    problems.extend(silent.map(|member| format!("node {} is unreachable", member.id)));
    let unready = all.iter().filter(|status| !status.ready);
    problems.extend(
        unready.map(|status| format!("node {} is not ready: {}", status.node_id, status.reason)),
    );
    let (mut warnings, mut jobs) = (differing_settings(own, &all), Vec::new());
    if let Some(findings) = &newest.findings {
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
    for job in jobs.iter().filter(|job| job.failures > 0) {
        let lines = if job.is_failing {
            &mut problems
        } else {
            &mut warnings
        };
        lines.push(format!(
            "job {} is {} on node {}: {}",
            job.name, job.state, job.node_id, job.last_error
        ));
    }
    // Not a problem: every push leaves a copy missing for a moment.
    let missing = newest.totals.unwrap_or_default().missing_copies;
    warnings.extend((missing > 0).then(|| format!("{missing} copies are missing")));
    let mut seen = HashSet::new();
    problems.retain(|line| seen.insert(line.clone()));
    HealthVerdict {
        healthy: problems.is_empty(),
        has_quorum,
        problems,
        warnings,
        jobs,
    }
}

fn differing_settings(own: &StatusReply, all: &[&StatusReply]) -> Vec<String> {
    let is_voter = |id| {
        own.members
            .iter()
            .any(|member| member.id == id && member.voter)
    };
    let voters = all
        .iter()
        .filter(|status| status.configured_copies > 0 && is_voter(status.node_id));
    let asked = Vec::from_iter(voters.map(|status| {
        (
            status.node_id,
            (status.configured_copies, status.configured_write_copies),
        )
    }));
    let differs = asked.windows(2).any(|pair| pair[0].1 != pair[1].1);
    let lines = asked.into_iter().filter(|_| differs).map(|(id, (copies, write_copies))| {
        format!("[replication] differs: node {id} asks for copies {copies}, write_copies {write_copies}")
    });
    lines.collect()
}

#[cfg(test)]
mod tests {
    use proto::admin::{Findings, JobStatus, Member};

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
}
