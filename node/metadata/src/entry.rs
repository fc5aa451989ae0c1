//! What one Raft log entry holds.

use crate::command::Command;
use crate::ids::{RequestId, Timestamp};

/// The subject of what an operator does.
pub const OPERATOR: &str = "clusterctl";

/// `subject`, or `clusterctl:NAME` for an operator whose certificate has a name.
pub fn attributed(subject: &str, operator: Option<impl std::fmt::Display>) -> String {
    match operator.filter(|_| subject == OPERATOR) {
        Some(name) => format!("{OPERATOR}:{name}"),
        None => subject.to_owned(),
    }
}

/// A command with the circumstances of its proposal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// Wall clock of the proposer; written to the tag history, never decided upon.
    pub proposed_at: Timestamp,
    /// Who asked, as the access layer named them; empty for anonymous and for the cluster itself.
    pub subject: String,
    /// Makes a repeated proposal apply once. `None` where repeating is harmless.
    pub request: Option<RequestId>,
    /// The change.
    pub command: Command,
}
