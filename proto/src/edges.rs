//! Summarizes the state of the edge nodes for `health`, `status` and the web UI.

use std::fmt;
use std::time::Duration;

use crate::admin::{EdgeSummary, Member, StatusReply};

/// The connect timeout for an edge node that is known to be unreachable. It is still tried briefly, in case it has just
/// returned.
pub const SILENT_EDGE_CONNECT_TIMEOUT: Duration = Duration::from_millis(300);

impl Member {
    /// Returns true if the member is an edge node, which only caches blobs.
    pub fn is_edge(&self) -> bool {
        self.duty == "cache"
    }
}

impl StatusReply {
    /// Returns true if `member` is an edge node that has been absent for less than the allowed time. An absence that is
    /// not recorded yet counts as zero.
    pub fn tolerates_absence(&self, member: &Member) -> bool {
        member.is_edge() && member.absent_ms.unwrap_or(0) < self.max_edge_absence_ms
    }
}

impl EdgeSummary {
    /// Counts the edge nodes by state. Each member comes with its status, or with `None` if it did not respond. Returns
    /// `None` if no member is an edge.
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
