//! `clusterctl repair`.

use clap::Subcommand;
use proto::admin::{Backlog, RepairStatusReply, RepairStatusRequest};
use serde_json::{Value, json};

use crate::client::{self, CommandError, Endpoints};
use crate::loss::BrokenImages;
use crate::output::{self, Format};

/// What to ask about repair.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Show missing copies, images with lost blobs, and each node's state and repair activity.
    Status,
}

/// Runs a repair command.
pub(crate) async fn run(
    endpoints: &Endpoints,
    command: Command,
    format: Format,
) -> Result<(), CommandError> {
    let Command::Status = command;
    let (mut replies, mut outcome) = (Vec::new(), Ok(()));
    let mut broken = BrokenImages::default();
    for (node_id, mut client) in client::heal_of_all(endpoints).await? {
        if let Err(status) = broken.add(&mut client, usize::MAX).await {
            outcome = Err(client::failed_at(node_id, &status));
        }
        let reply = client.repair_status(client::request(RepairStatusRequest {}));
        match reply.await {
            Ok(reply) => replies.push(reply.into_inner()),
            // A node that is sick hides none of the others.
            Err(status) => outcome = Err(client::failed_at(node_id, &status)),
        }
    }
    match format {
        Format::Json => println!("{:#}", as_json(&replies, &broken)),
        Format::Table => {
            print_tables(&replies);
            let (lines, has_more) = broken.lines(usize::MAX);
            lines.iter().for_each(|line| println!("{line}"));
            if has_more {
                println!("the list is incomplete: more images may be affected by these blobs");
            }
        }
    }
    outcome
}

fn as_json(replies: &[RepairStatusReply], broken: &BrokenImages) -> Value {
    let nodes = replies.iter().map(|reply| {
        let counts = reply.counts.unwrap_or_default();
        let states = reply.nodes.iter().map(
            |node| json!({ "id": node.node_id, "state": node.state, "silent_ms": node.silent_ms }),
        );
        json!({
            "id": reply.node_id, "health": reply.health, "running": reply.running,
            "backed_off": reply.backed_off, "repaired": counts.repaired,
            "repaired_bytes": counts.repaired_bytes, "failed": counts.failed,
            "adopted": counts.adopted, "trimmed": counts.trimmed,
            "damaged": counts.damaged, "quarantined": counts.quarantined,
            "reported_lost": counts.reported_lost, "suspect_copies": reply.suspect_copies,
            "checks": counts.checks, "checked_ago_ms": reply.checked_ago_ms,
            "next_check_ms": reply.next_check_ms,
            "under_replicated_blobs": reply.under_replicated_blobs,
            "lost_blobs": reply.lost_blobs, "unavailable_blobs": reply.unavailable_blobs,
            "missing_copies": reply.missing_copies, "states": states.collect::<Vec<_>>(),
        })
    });
    json!({
        "nodes": nodes.collect::<Vec<_>>(), "broken": broken.as_json(), "backlog": backlog(replies),
    })
}

/// Returns the cluster's backlog, which only the leader reports.
fn backlog(replies: &[RepairStatusReply]) -> Option<&Backlog> {
    current(replies).find_map(|reply| reply.backlog.as_ref())
}

/// The replies that speak for the cluster: those of nodes with a quorum, if there are any.
fn current(replies: &[RepairStatusReply]) -> impl Iterator<Item = &RepairStatusReply> {
    let all_lack = replies.iter().all(|reply| reply.lacks_quorum);
    replies
        .iter()
        .filter(move |reply| all_lack || !reply.lacks_quorum)
}

fn print_tables(replies: &[RepairStatusReply]) {
    if let Some(first) = current(replies).next() {
        println!(
            "under-replicated blobs {}   missing copies {}   lost blobs {}   blobs only on nodes that are down {}\n",
            first.under_replicated_blobs,
            first.missing_copies,
            first.lost_blobs,
            first.unavailable_blobs
        );
    }
    let mut table = output::table(&[
        "NODE",
        "STATE",
        "DISK",
        "RUNNING",
        "WAITING",
        "REPAIRED",
        "BYTES",
        "FAILED",
        "ADOPTED",
        "TRIMMED",
        "BAD COPIES",
    ]);
    for reply in replies {
        let counts = reply.counts.unwrap_or_default();
        table.add_row(vec![
            reply.node_id.to_string(),
            state_of(reply.node_id, replies),
            reply.health.clone(),
            reply.running.len().to_string(),
            reply.backed_off.to_string(),
            counts.repaired.to_string(),
            output::size(counts.repaired_bytes),
            counts.failed.to_string(),
            counts.adopted.to_string(),
            counts.trimmed.to_string(),
            counts.reported_lost.to_string(),
        ]);
    }
    println!("{table}");
    if let Some(backlog) = backlog(replies) {
        println!("{}", crate::backlog::line(backlog));
    }
    for reply in replies {
        println!("node {}: {}", reply.node_id, describe_checks(reply));
        if let Some(copies) = describe_bad_copies(reply) {
            println!("node {}: {copies}", reply.node_id);
        }
    }
    for line in describe_absent(replies) {
        println!("{line}");
    }
}

/// One line for each node that is not up, or silent. Only the leader knows for how long.
fn describe_absent(replies: &[RepairStatusReply]) -> Vec<String> {
    let mut nodes = Vec::from_iter(current(replies).flat_map(|reply| &reply.nodes));
    nodes.retain(|node| node.silent_ms.is_some() || node.state != "up");
    nodes.sort_by_key(|node| (node.node_id, node.silent_ms.is_none()));
    nodes.dedup_by_key(|node| node.node_id);
    let lines = nodes.into_iter().map(|node| {
        let silence = node
            .silent_ms
            .map(|ms| format!(", unreachable for {} s", ms / 1000));
        format!(
            "node {} is {}{}",
            node.node_id,
            node.state,
            silence.unwrap_or_default()
        )
    });
    lines.collect()
}

/// How the comparisons of the directory with the state stand.
fn describe_checks(reply: &RepairStatusReply) -> String {
    let times = match reply.counts.unwrap_or_default().checks {
        1 => "once".to_owned(),
        checks => format!("{checks} times"),
    };
    let next = match reply.next_check_ms {
        0 => "now".to_owned(),
        wait_ms => format!("in {}", output::duration(wait_ms)),
    };
    match reply.checked_ago_ms {
        None => format!("blob directory not checked since startup, first check {next}"),
        Some(ago_ms) => {
            let ago = output::duration(ago_ms);
            format!("blob directory checked {times} since startup, last {ago} ago, next {next}")
        }
    }
}

/// What is known of bad copies; `None` when there were none.
fn describe_bad_copies(reply: &RepairStatusReply) -> Option<String> {
    let counts = reply.counts.unwrap_or_default();
    if (reply.suspect_copies, counts.damaged) == (0, 0) {
        return None;
    }
    Some(format!(
        "{} suspect copies are being verified; since startup {} were found damaged or missing, {} of them \
         quarantined, {} reported lost",
        reply.suspect_copies, counts.damaged, counts.quarantined, counts.reported_lost
    ))
}

fn state_of(node_id: u64, replies: &[RepairStatusReply]) -> String {
    let mut states = current(replies).flat_map(|reply| &reply.nodes);
    let known = states.find(|node| node.node_id == node_id);
    known.map_or_else(|| "-".to_owned(), |node| node.state.clone())
}

#[cfg(test)]
mod tests {
    use proto::admin::HealCounts;

    use super::*;

    #[test]
    fn checks_and_bad_copies_are_told_in_words() {
        let mut reply = RepairStatusReply {
            next_check_ms: 61_000,
            ..RepairStatusReply::default()
        };
        assert_eq!(
            describe_checks(&reply),
            "blob directory not checked since startup, first check in 1 min 1 s"
        );
        assert_eq!(describe_bad_copies(&reply), None);
        reply.counts = Some(HealCounts {
            checks: 2,
            damaged: 3,
            quarantined: 1,
            reported_lost: 2,
            ..HealCounts::default()
        });
        (reply.checked_ago_ms, reply.next_check_ms) = (Some(5_000), 0);
        reply.suspect_copies = 4;
        assert_eq!(
            describe_checks(&reply),
            "blob directory checked 2 times since startup, last 5 s ago, next now"
        );
        let copies = describe_bad_copies(&reply).unwrap();
        assert!(
            copies.starts_with("4 suspect copies are being verified"),
            "{copies}"
        );
        assert!(
            copies.contains("3 were found damaged or missing, 1 of them"),
            "{copies}"
        );
        assert!(copies.ends_with("2 reported lost"), "{copies}");
    }

    #[test]
    fn an_absent_node_is_named_once_with_the_silence_that_the_leader_knows() {
        let reply = |silent_ms| {
            let mut reply = RepairStatusReply::default();
            reply.nodes.push(Default::default());
            let node = &mut reply.nodes[0];
            (node.node_id, node.state, node.silent_ms) = (3, "down".to_owned(), silent_ms);
            reply
        };
        let replies = [reply(None), reply(Some(37_000)), reply(None)];
        assert_eq!(
            describe_absent(&replies),
            ["node 3 is down, unreachable for 37 s"]
        );
        assert_eq!(describe_absent(&replies[..1]), ["node 3 is down"]);

        let mut deposed = reply(Some(5_000));
        deposed.lacks_quorum = true;
        let replies = [deposed, RepairStatusReply::default()];
        assert_eq!(describe_absent(&replies), [""; 0]);
        assert_eq!(describe_absent(&replies[..1]).len(), 1);
    }
}
