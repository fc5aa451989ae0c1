use proto::admin::Findings;

use super::*;

fn status(node_id: u64, findings: Findings) -> StatusReply {
    StatusReply {
        node_id,
        applied_index: node_id,
        ready: true,
        has_quorum: Some(true),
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
    assert!(verdict(&node(1), &[]).warnings[0].starts_with("node 1 may just be cut off"));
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
        has_quorum: Some(false),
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

fn with_obstacle(id: u64, cause: &str, is_problem: bool) -> StatusReply {
    let obstacle = proto::admin::Obstacle {
        cause: cause.to_owned(),
        reason: format!("it is {cause}"),
        is_problem,
        ..Default::default()
    };
    StatusReply {
        obstacles: Some(proto::admin::Obstacles {
            all: vec![obstacle],
        }),
        ..status(id, Findings::default())
    }
}

#[test]
fn an_obstacle_is_named_once_whether_or_not_its_node_stays_ready() {
    let (own, mut other) = (
        status(1, Findings::default()),
        with_obstacle(2, "hung", true),
    );
    assert_eq!(
        verdict(&own, &[other.clone()]).problems,
        ["node 2: it is hung"]
    );
    (other.ready, other.reason) = (false, "it is hung".to_owned());
    assert_eq!(
        verdict(&own, &[other]).problems,
        ["node 2 is not ready: it is hung"]
    );
}

#[test]
fn read_only_mode_warns_only_if_nodes_other_than_edges_differ_in_it() {
    let (mut own, read_only) = (
        with_obstacle(1, "other", false),
        [with_obstacle(2, "read-only", false)],
    );
    let differing = verdict(&own, &read_only);
    assert!(differing.healthy);
    assert_eq!(
        differing.warnings[1],
        "registry.read_only differs: node 2 is read-only and refuses pushes"
    );
    assert!(
        verdict(&with_obstacle(1, "read-only", false), &read_only)
            .warnings
            .is_empty()
    );
    assert!(
        verdict(&status(1, Findings::default()), &read_only)
            .warnings
            .is_empty()
    );
    own.members[1].duty = "cache".to_owned();
    assert!(verdict(&own, &read_only).warnings.is_empty());
}

#[test]
fn a_node_setting_is_compared_only_within_its_scope() {
    let node = |id, scope: &str, value: &str| StatusReply {
        compared_settings: vec![proto::admin::ComparedSetting {
            key: "http.external_url".to_owned(),
            scope: scope.to_owned(),
            value: value.to_owned(),
        }],
        ..status(id, Findings::default())
    };
    let warnings = |other| verdict(&node(1, "eu", "a"), &[other]).warnings;
    assert_eq!(
        warnings(node(2, "eu", "b"))[1],
        "http.external_url differs: node 2 has b"
    );
    // A node of version 0.6.0 reports no settings.
    for other in [
        node(2, "eu", "a"),
        node(2, "us", "b"),
        status(2, Findings::default()),
    ] {
        assert!(warnings(other).is_empty());
    }
}

#[test]
fn a_writable_edge_warns_only_beside_read_only_holders() {
    for (holder, edge, count) in [
        ("read-only", "other", 1),
        ("read-only", "read-only", 0),
        ("other", "other", 0),
    ] {
        let mut own = with_obstacle(1, holder, false);
        own.members[1].duty = "cache".to_owned();
        let mut warnings = verdict(&own, &[with_obstacle(2, edge, false)]).warnings;
        warnings.retain(|line| line.contains("through these edges: 2;"));
        assert_eq!(warnings.len(), count, "{holder}, {edge}");
    }
}

#[test]
fn no_node_may_stop_while_another_is_away() {
    let findings = Findings {
        stop_check: Some(StopCheck {
            may_stop: true,
            ..StopCheck::default()
        }),
        ..Findings::default()
    };
    let may_stop = |others: &[StatusReply]| {
        verdict(&status(1, findings.clone()), others)
            .stop_check
            .unwrap()
            .may_stop
    };
    assert!(may_stop(&[status(2, Findings::default())]) && !may_stop(&[]));
}

#[test]
fn a_node_may_stop_only_if_every_node_agrees() {
    let checked = |id, may_stop, is_permanent| {
        let stop_check = Some(StopCheck {
            may_stop,
            is_permanent,
            ..StopCheck::default()
        });
        let findings = Findings {
            stop_check,
            ..Findings::default()
        };
        StatusReply {
            applied_index: 9,
            ..status(id, findings)
        }
    };
    let combined = |other| {
        let check = verdict(&checked(1, true, false), &[other]).stop_check;
        check.map(|check| (check.may_stop, check.is_permanent))
    };
    assert_eq!(combined(checked(2, true, false)), Some((true, false)));
    assert_eq!(combined(checked(2, false, false)), Some((false, false)));
    assert_eq!(combined(checked(2, false, true)), Some((false, true)));
    let catching_up = StatusReply {
        applied_index: 0,
        ..checked(2, false, true)
    };
    assert_eq!(combined(catching_up), Some((false, false)));
}
