//! The rules by which both `health` and `status` read the nodes' statuses.

use crate::admin::StatusReply;

impl StatusReply {
    /// Whether the node is in contact with a quorum. Version 0.1.0 only reports whether it is ready.
    pub fn reaches_quorum(&self) -> bool {
        self.has_quorum.unwrap_or(self.ready)
    }

    /// The line that reports the node, unless it is ready.
    pub fn unready_line(&self) -> Option<String> {
        let StatusReply {
            node_id, reason, ..
        } = self;
        (!self.ready).then(|| format!("node {node_id} is not ready: {reason}"))
    }
}

/// The line that reports a member without a status. `refusal` is empty unless the member responded.
pub fn absent_line(node_id: u64, refusal: &str) -> String {
    if refusal.is_empty() {
        format!("node {node_id} is unreachable")
    } else {
        format!("node {node_id} does not take part: {refusal}")
    }
}

/// A line for each node and its value of `setting`, unless all values are the same.
pub fn differing(setting: &str, nodes: Vec<(u64, String)>) -> Vec<String> {
    let differs = nodes.windows(2).any(|pair| pair[0].1 != pair[1].1);
    let lines = nodes.into_iter().filter(|_| differs);
    lines
        .map(|(id, value)| format!("{setting} differs: node {id} {value}"))
        .collect()
}

/// What each voter's `[replication]` asks for, if they differ.
pub fn differing_replication<'a>(voters: impl Iterator<Item = &'a StatusReply>) -> Vec<String> {
    let configured = voters.filter(|status| status.configured_copies > 0);
    let asked = configured.map(|status| {
        let copies = status.configured_copies;
        let write_copies = status.configured_write_copies;
        let value = format!("asks for copies {copies}, write_copies {write_copies}");
        (status.node_id, value)
    });
    differing("[replication]", asked.collect())
}
