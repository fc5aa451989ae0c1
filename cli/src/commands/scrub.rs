//! `clusterctl scrub`.

use clap::Subcommand;
use input::counted;
use proto::admin::{ScrubStatusReply, ScrubStatusRequest, StartScrubRequest};
use serde_json::{Value, json};

use crate::client::{self, CommandError, Endpoints};
use crate::output::{self, Format};

/// What to do with the scrub.
#[derive(Clone, Copy, Debug, Subcommand)]
pub(crate) enum Command {
    /// Start verifying all blobs and manifests on every reachable node.
    Start,
    /// Show each node's scrub progress and findings.
    Status,
}

/// Runs a scrub command.
pub(crate) async fn run(
    endpoints: &Endpoints,
    command: Command,
    format: Format,
) -> Result<(), CommandError> {
    let (mut started, mut replies, mut outcome) = (Vec::new(), Vec::new(), Ok(()));
    for (node_id, mut client) in client::heal_of_all(endpoints).await? {
        let answer = match command {
            Command::Start => {
                let scrubs = client.start_scrub(client::request(StartScrubRequest {}));
                scrubs.await.map(|_| started.push(node_id))
            }
            Command::Status => {
                let reply = client.scrub_status(client::request(ScrubStatusRequest {}));
                reply.await.map(|reply| replies.push(reply.into_inner()))
            }
        };
        // A node that is sick keeps nobody from the others.
        if let Err(status) = answer {
            outcome = Err(client::failed_at(node_id, &status));
        }
    }
    match (command, format) {
        (Command::Start, Format::Json) => println!("{:#}", json!({ "scrubbing": started })),
        (Command::Start, Format::Table) => started
            .iter()
            .for_each(|node_id| println!("node {node_id}: scrub started")),
        (Command::Status, Format::Json) => println!("{:#}", as_json(&replies)),
        (Command::Status, Format::Table) => print_tables(&replies),
    }
    outcome
}

fn as_json(replies: &[ScrubStatusReply]) -> Value {
    let nodes = replies.iter().map(|reply| {
        json!({
            "id": reply.node_id, "pass": reply.pass, "running": reply.running,
            "started_at_ms": reply.started_at_ms, "ended_at_ms": reply.ended_at_ms,
            "blobs": reply.blobs, "bytes": reply.bytes, "bad": reply.bad,
            "unrecoverable": reply.unrecoverable, "damaged_manifests": reply.damaged_manifests,
            "quarantine_files": reply.quarantine_files, "quarantine_bytes": reply.quarantine_bytes,
            "backlog": reply.backlog,
        })
    });
    json!({ "nodes": nodes.collect::<Vec<_>>() })
}

fn print_tables(replies: &[ScrubStatusReply]) {
    let mut table = output::table(&[
        "NODE",
        "PASS",
        "STATE",
        "BLOBS",
        "READ",
        "BAD",
        "QUARANTINE",
    ]);
    for reply in replies {
        let state = match (reply.pass, reply.running) {
            (0, _) => "not yet",
            (_, true) => "running",
            (_, false) => "done",
        };
        table.add_row(vec![
            reply.node_id.to_string(),
            reply.pass.to_string(),
            state.to_owned(),
            reply.blobs.to_string(),
            output::size(reply.bytes),
            reply.bad.to_string(),
            counted(reply.quarantine_files, "file"),
        ]);
    }
    println!("{table}");
    let backlogs = replies
        .iter()
        .map(|one| (one.node_id, one.backlog.as_ref()));
    crate::backlog::print_by_node(backlogs);
    for reply in replies {
        for digest in &reply.unrecoverable {
            println!(
                "node {}: the last copy of {digest} is damaged",
                reply.node_id
            );
        }
        for digest in &reply.damaged_manifests {
            println!(
                "node {}: manifest {digest} is damaged in the node's metadata store",
                reply.node_id
            );
        }
    }
}
