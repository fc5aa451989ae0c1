//! Health checks for edge nodes, which may be offline for a configured time before that counts as a problem.

use input::show_duration;
use proto::admin::{EdgeSummary, Member, StatusReply};

pub(super) fn summary(own: &StatusReply, all: &[&StatusReply]) -> Option<EdgeSummary> {
    let status = |id| all.iter().copied().find(|status| status.node_id == id);
    EdgeSummary::of(own.members.iter().map(|one| (one, status(one.id))))
}

/// Returns true if the node is an edge that is disconnected or catching up, and has not yet exceeded its allowed time
/// offline.
pub(super) fn is_returning(own: &StatusReply, id: u64) -> bool {
    let mut members = own.members.iter();
    members.any(|one| one.id == id && one.absent_ms.is_some() && own.tolerates_absence(one))
}

/// Returns a suffix for an "unreachable" message that says how long an edge has been offline. It is empty for other
/// members, and if edges are allowed no time offline.
pub(super) fn overdue(own: &StatusReply, member: &Member) -> String {
    match member.absent_ms.filter(|_| own.max_edge_absence_ms > 0) {
        Some(absent_ms) => format!(
            ": this edge has been absent for {}, and the allowed absence is {}",
            show_duration(absent_ms / 1000 * 1000),
            show_duration(own.max_edge_absence_ms)
        ),
        None => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::verdict;

    const HOUR_MS: u64 = 3_600_000;

    /// The problems and the summary of a voter and one edge, which responds if `is_ready` is given.
    fn judge(limit_ms: u64, absent_ms: Option<u64>, is_ready: Option<bool>) -> (String, String) {
        let member = |id, duty: &str, absent_ms| Member {
            id,
            duty: duty.to_owned(),
            absent_ms,
            ..Member::default()
        };
        let status = |node_id, ready| StatusReply {
            node_id,
            ready,
            has_quorum: Some(ready),
            reason: "behind".to_owned(),
            members: vec![member(1, "hold", None), member(2, "cache", absent_ms)],
            max_edge_absence_ms: limit_ms,
            ..StatusReply::default()
        };
        let edge = is_ready.map(|ready| status(2, ready));
        let verdict = verdict(&status(1, true), edge.as_slice());
        (
            verdict.problems.concat(),
            verdict.edges.unwrap().to_string(),
        )
    }

    #[test]
    fn an_edge_fails_health_only_once_it_has_been_absent_for_too_long() {
        let overdue = "node 2 is unreachable: this edge has been absent for 2h, and the allowed absence is 1h";
        let unready = "node 2 is not ready: behind";
        for (limit_ms, absent_ms, is_ready, problem) in [
            (0, None, None, "node 2 is unreachable"),
            (0, Some(5), None, "node 2 is unreachable"),
            (0, Some(5), Some(false), unready),
            (HOUR_MS, None, None, ""),
            (HOUR_MS, Some(HOUR_MS - 1), None, ""),
            (HOUR_MS, Some(2 * HOUR_MS), None, overdue),
            (HOUR_MS, Some(5), Some(false), ""),
            (HOUR_MS, Some(HOUR_MS), Some(false), unready),
            // It has not been away, so something else is wrong with it.
            (HOUR_MS, None, Some(false), unready),
        ] {
            assert_eq!(judge(limit_ms, absent_ms, is_ready).0, problem);
        }
    }

    #[test]
    fn the_edges_are_summed_up_in_a_line() {
        let lines = [Some(true), Some(false), None].map(|is_ready| judge(0, None, is_ready).1);
        let expected = [
            "1 edge: 1 ready",
            "1 edge: 0 ready, 1 not ready",
            "1 edge: 0 ready, 1 unreachable",
        ];
        assert_eq!(lines, expected);
    }
}
