//! The state of the edges, as `health`, `status` and the web UI sum it up.

use std::fmt;
use std::time::Duration;

use crate::admin::{EdgeSummary, Member, StatusReply};

/// The time that a silent edge gets to accept a connection, in case it has just returned.
pub const SILENT_EDGE_CONNECT_TIMEOUT: Duration = Duration::from_millis(300);

impl Member {
    /// Whether it only caches blobs.
    pub fn is_edge(&self) -> bool {
        self.duty == "cache"
    }
}

impl StatusReply {
    /// Whether `member` is an edge that may still be absent. One that has only just gone has no absence yet.
    pub fn tolerates_absence(&self, member: &Member) -> bool {
        member.is_edge() && member.absent_ms.unwrap_or(0) < self.max_edge_absence_ms
    }
}

impl EdgeSummary {
    /// From each member and its own status, if it has responded. `None` if none of them is an edge.
    pub fn of<'a>(
        members: impl IntoIterator<Item = (&'a Member, Option<&'a StatusReply>)>,
    ) -> Option<EdgeSummary> {
        let mut summary = None::<EdgeSummary>;
        for (_, status) in members.into_iter().filter(|(member, _)| member.is_edge()) {
            let summary = summary.get_or_insert_default();
            match status {
                Some(status) if status.ready => summary.ready += 1,
                Some(_) => summary.not_ready += 1,
                None => summary.unreachable += 1,
            }
        }
        summary
    }
}

impl fmt::Display for EdgeSummary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let total = self.ready + self.not_ready + self.unreachable;
        let noun = if total == 1 { "edge" } else { "edges" };
        write!(f, "{total} {noun}: {} ready", self.ready)?;
        let others = [
            (self.not_ready, "not ready"),
            (self.unreachable, "unreachable"),
        ];
        others
            .into_iter()
            .filter(|(count, _)| *count > 0)
            .try_for_each(|(count, state)| write!(f, ", {count} {state}"))
    }
}
