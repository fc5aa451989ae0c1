//! Interprets node statuses, so that `clusterctl health` and `clusterctl status` report them in the same way.

use crate::admin::StatusReply;

impl StatusReply {
    /// Whether the node is in contact with a quorum. Version 0.1.0 only reports whether it is ready.
    pub fn reaches_quorum(&self) -> bool {
        self.has_quorum.unwrap_or(self.ready)
    }

    /// Returns a message that says why the node is not ready, or `None` if it is ready.
    pub fn unready_line(&self) -> Option<String> {
        let StatusReply {
            node_id, reason, ..
        } = self;
        (!self.ready).then(|| format!("node {node_id} is not ready: {reason}"))
    }
}

/// Returns the message for a member that sent no status. `refusal` is the error that the member responded with, or
/// empty if it was unreachable.
pub fn absent_line(node_id: u64, refusal: &str) -> String {
    if refusal.is_empty() {
        format!("node {node_id} is unreachable")
    } else {
        format!("node {node_id} does not take part: {refusal}")
    }
}

/// Returns one message for each node with its value of `setting`, or no messages if all nodes have the same value.
pub fn differing(setting: &str, nodes: Vec<(u64, String)>) -> Vec<String> {
    let differs = nodes.windows(2).any(|pair| pair[0].1 != pair[1].1);
    let lines = nodes.into_iter().filter(|_| differs);
    lines
        .map(|(id, value)| format!("{setting} differs: node {id} {value}"))
        .collect()
}

/// Returns one message for each voter with its `[replication]` settings, if the voters' settings differ.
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
