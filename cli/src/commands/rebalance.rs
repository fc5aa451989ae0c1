//! `clusterctl rebalance`.

use clap::Subcommand;
use input::plural;
use proto::admin::{RebalanceReply, RebalanceRequest};
use serde_json::{Value, json};

use crate::client::{self, CommandError, Endpoints};
use crate::output::{self, Format};

/// The subcommands of `clusterctl rebalance`.
#[derive(Clone, Copy, Debug, Subcommand)]
pub(crate) enum Command {
    /// Start copying blobs to the reachable nodes that hold less than their share. Returns at once.
    Start,
    /// Show each node's share and progress.
    Status,
    /// Stop rebalancing once the transfers in progress have finished.
    Stop,
}

/// Runs a rebalance command on every member.
pub(crate) async fn run(
    endpoints: &Endpoints,
    command: Command,
    format: Format,
) -> Result<(), CommandError> {
    let running = match command {
        Command::Start => Some(true),
        Command::Status => None,
        Command::Stop => Some(false),
    };
    let (mut replies, mut outcome) = (Vec::new(), Ok(()));
    for (node_id, mut client) in client::heal_of_all(endpoints).await? {
        match client
            .rebalance(client::request(RebalanceRequest { running }))
            .await
        {
            Ok(reply) => replies.push(reply.into_inner()),
            Err(status) => outcome = Err(client::failed_at(node_id, &status)),
        }
    }
    let surplus_copies = replies.iter().map(|reply| reply.surplus_copies).max();
    let surplus_copies = surplus_copies.unwrap_or(0);
    match format {
        Format::Json => println!("{:#}", as_json(&replies, surplus_copies)),
        Format::Table => print_table(&replies, surplus_copies),
    }
    outcome
}

fn as_json(replies: &[RebalanceReply], surplus_copies: u64) -> Value {
    let nodes = replies.iter().map(|reply| {
        json!({
            "id": reply.node_id, "running": reply.running, "held_bytes": reply.held_bytes,
            "share_bytes": reply.share_bytes, "moved_blobs": reply.moved_blobs,
            "moved_bytes": reply.moved_bytes, "failed": reply.failed, "backlog": reply.backlog,
        })
    });
    json!({
        "running": replies.iter().any(|reply| reply.running), "surplus_copies": surplus_copies,
        "nodes": Value::from_iter(nodes),
    })
}

fn print_table(replies: &[RebalanceReply], surplus_copies: u64) {
    let mut table = output::table(&[
        "NODE", "STATE", "HOLDS", "SHARE", "MOVED", "BYTES", "FAILED",
    ]);
    for reply in replies {
        table.add_row([
            reply.node_id.to_string(),
            if reply.running { "running" } else { "idle" }.to_owned(),
            output::size(reply.held_bytes),
            output::size(reply.share_bytes),
            reply.moved_blobs.to_string(),
            output::size(reply.moved_bytes),
            reply.failed.to_string(),
        ]);
    }
    println!("{table}");
    let backlogs = replies
        .iter()
        .map(|one| (one.node_id, one.backlog.as_ref()));
    crate::backlog::print_by_node(backlogs);
    if surplus_copies > 0 {
        println!(
            "{} waiting to be deleted after a delay (set by repair.trim_delay_ms)",
            plural(surplus_copies, "surplus copy is", "surplus copies are")
        );
    }
}
