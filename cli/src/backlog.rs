//! Prints the backlogs of long jobs, in the same form for every `status` command.

use proto::admin::Backlog;
use serde_json::{Value, json};

use crate::output;

/// Returns the name and the summary of a backlog.
pub(crate) fn line(backlog: &Backlog) -> String {
    let late = if backlog.is_late {
        "; this work will not end before the next run of the job is due"
    } else {
        ""
    };
    output::printable(&format!("{}: {}{late}", backlog.work, backlog.summary))
}

/// Prints a status as JSON, with `backlogs` as an additional key.
pub(crate) fn print_json(mut status: Value, backlogs: &[Backlog]) {
    status["backlogs"] = json!(backlogs);
    println!("{status:#}");
}

/// Prints one line for each node that has a backlog.
pub(crate) fn print_by_node<'a>(nodes: impl Iterator<Item = (u64, Option<&'a Backlog>)>) {
    for (node_id, backlog) in nodes {
        if let Some(backlog) = backlog {
            println!("node {node_id}: {}", line(backlog));
        }
    }
}
