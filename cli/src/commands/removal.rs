//! `clusterctl member drain` and `member remove`.

mod report;

use std::time::Duration;

use clap::{Args, value_parser};
use input::counted;
use proto::admin::{DrainReply, DrainRequest, RemoveMemberRequest};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::risks::is_holder;
use crate::client::{self, CommandError, Endpoints};
use crate::output::{self, Format};

/// How often the cluster is asked how far it is.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// After this time without progress, a drain looks for the reason.
const STALL_TIME: Duration = Duration::from_secs(10);
/// How long a removal may take.
const REMOVE_TIME: Duration = Duration::from_secs(3_600);

/// Which node shall drain.
#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct DrainArguments {
    /// Node ID.
    #[arg(value_name = "NODE", value_parser = value_parser!(u64).range(1..))]
    node: u64,
    /// Cancel the drain, so that the node's copies count again.
    #[arg(long, conflicts_with_all = ["no_wait", "timeout"])]
    undo: bool,
    /// Return immediately; the drain continues in the background.
    #[arg(long, conflicts_with = "timeout")]
    no_wait: bool,
    /// Stop waiting after this timeout; the drain continues in the background.
    #[arg(long, value_name = "SECONDS", value_parser = crate::values::seconds::<2_592_000>)]
    timeout: Option<u64>,
}

/// Which node shall go.
#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct RemoveArguments {
    /// Node ID.
    #[arg(value_name = "NODE", value_parser = value_parser!(u64).range(1..))]
    node: u64,
    /// Remove the node even if blobs become under-replicated or lost, and list those blobs.
    #[arg(long)]
    force: bool,
    /// Allow fewer than three voters to remain; the cluster then tolerates no voter failure.
    #[arg(long)]
    allow_few: bool,
}

/// Lets a node drain, or takes that back.
pub(crate) async fn drain(
    endpoints: &Endpoints,
    format: Format,
    arguments: DrainArguments,
) -> Result<(), CommandError> {
    let node = arguments.node;
    let begun = Instant::now();
    let attempt = async || ask(endpoints, node, Some(!arguments.undo)).await;
    let mut reply = client::insist_through_election(endpoints, attempt).await?;
    if !arguments.undo && !arguments.no_wait {
        let deadline = arguments
            .timeout
            .map(|seconds| begun + Duration::from_secs(seconds));
        reply = wait_until_drained(endpoints, node, reply, deadline).await?;
    }
    match format {
        Format::Json => println!("{:#}", as_json(node, &reply)),
        Format::Table if arguments.undo => println!("node {node} is {}", reply.state),
        Format::Table if reply.needed_blobs == 0 => {
            let remove = endpoints.command(&format!("member remove {node}"));
            println!("node {node} is drained; remove it with: {remove}");
            let undo = endpoints.command(&format!("member drain {node} --undo"));
            output::remark("note", &format!("to keep the node instead, run: {undo}"));
        }
        Format::Table => println!("node {node}: {}", progress(&reply, &reply, Duration::ZERO)),
    }
    Ok(())
}

async fn wait_until_drained(
    endpoints: &Endpoints,
    node: u64,
    first: DrainReply,
    deadline: Option<Instant>,
) -> Result<DrainReply, CommandError> {
    let begun = Instant::now();
    let (mut reply, mut said, mut progressed) = (first.clone(), String::new(), begun);
    while reply.needed_blobs > 0 {
        let stall = match progressed.elapsed() >= STALL_TIME {
            true => explain_stall(endpoints).await,
            false => None,
        };
        let now = match stall {
            Some(reason) => format!("{}; {reason}", progress(&reply, &reply, Duration::ZERO)),
            None => progress(&first, &reply, begun.elapsed()),
        };
        if now != said {
            eprintln!("node {node}: {now}");
            said = now;
        }
        if deadline.is_some_and(|deadline| Instant::now() >= deadline) {
            return Err(CommandError::Refused(format!(
                "timed out draining node {node}: {said}. The drain continues in the background; retry this \
                 command to keep waiting"
            )));
        }
        tokio::time::sleep(PROGRESS_INTERVAL).await;
        let needed = reply.needed_blobs;
        reply = look(endpoints, node, &reply).await?;
        if reply.needed_blobs < needed {
            progressed = Instant::now();
        }
    }
    Ok(reply)
}

/// An unreachable node is owed its copies until it is marked down, which takes minutes.
async fn explain_stall(endpoints: &Endpoints) -> Option<String> {
    let members = client::status(endpoints).await.ok()?.members;
    let takes_copies = |id| {
        members
            .iter()
            .any(|member| member.id == id && is_holder(member))
    };
    let nodes = super::autopilot::status(endpoints).await.ok()?.nodes;
    let id = nodes
        .iter()
        .find(|node| matches!(&*node.health, "unreachable" | "dead") && takes_copies(node.id))?
        .id;
    Some(format!(
        "node {id} is unreachable and cannot receive copies. Start that node, drain it too, or \
         wait until it is marked down"
    ))
}

/// The second half of a replacement: the old node drains and goes.
pub(crate) async fn replace(
    endpoints: &Endpoints,
    format: Format,
    node: u64,
    deadline: Instant,
) -> Result<(), CommandError> {
    let attempt = async || ask(endpoints, node, Some(true)).await;
    match client::insist(endpoints, deadline, attempt).await {
        Ok(first) => {
            wait_until_drained(endpoints, node, first, Some(deadline)).await?;
        }
        // This is the same command once more. When the node is a member still, what follows finishes that.
        Err(CommandError::NodeRemoved(_)) => {}
        Err(error) => return Err(error),
    }
    let arguments = RemoveArguments {
        node,
        force: false,
        allow_few: false,
    };
    remove_until(endpoints, format, arguments, deadline).await
}

/// Drains and removes an edge, which has no copies to wait for. Prints nothing unless it has to retry.
pub(super) async fn remove_edge(endpoints: &Endpoints, node: u64) -> Result<(), CommandError> {
    let attempt = async || {
        match ask(endpoints, node, Some(true)).await {
            // An earlier attempt got that far.
            Ok(_) | Err(CommandError::NodeRemoved(_)) => {}
            Err(error) => return Err(error),
        }
        let request = client::request(RemoveMemberRequest {
            node_id: node,
            ..RemoveMemberRequest::default()
        });
        client::connect(endpoints)
            .await?
            .remove_member(request)
            .await?;
        Ok(())
    };
    client::insist_through_election(endpoints, attempt).await
}

/// Removes a node.
pub(crate) async fn remove(
    endpoints: &Endpoints,
    format: Format,
    arguments: RemoveArguments,
) -> Result<(), CommandError> {
    // Who cannot be asked at all hears it at once; later that may pass.
    client::status(endpoints).await?;
    let deadline = Instant::now() + REMOVE_TIME;
    remove_until(endpoints, format, arguments, deadline).await
}

async fn remove_until(
    endpoints: &Endpoints,
    format: Format,
    arguments: RemoveArguments,
    deadline: Instant,
) -> Result<(), CommandError> {
    let node = arguments.node;
    let attempt = async || {
        let message = RemoveMemberRequest {
            node_id: node,
            force: arguments.force,
            allow_few: arguments.allow_few,
        };
        let mut client = client::connect(endpoints).await?;
        let removed = client.remove_member(client::request_until(message, deadline));
        Ok(removed.await?.into_inner())
    };
    let reply = tokio::select! {
        reply = client::insist(endpoints, deadline, attempt) => reply?,
        never = tell_copies(endpoints, node) => never,
    };
    report::print(endpoints, format, node, arguments.force, &reply).await;
    super::autopilot::advise_on_voters(endpoints, &reply.voters).await;
    Ok(())
}

/// A node with millions of copies does not go at once: the log gives them up in pieces.
async fn tell_copies(endpoints: &Endpoints, node: u64) -> ! {
    let mut told = None;
    loop {
        tokio::time::sleep(PROGRESS_INTERVAL).await;
        let copies = ask(endpoints, node, None).await.map(|now| now.blobs).ok();
        if let Some(copies) = copies.filter(|_| copies != told) {
            eprintln!("node {node}: {} left to release", counted(copies, "copy"));
            told = Some(copies);
        }
    }
}

async fn ask(
    endpoints: &Endpoints,
    node: u64,
    draining: Option<bool>,
) -> Result<DrainReply, CommandError> {
    let request = client::request(DrainRequest {
        node_id: node,
        draining,
    });
    let mut client = client::connect(endpoints).await?;
    Ok(client.drain(request).await?.into_inner())
}

/// Looks again. Without an answer, for example while a leader is elected, what was known stays.
async fn look(
    endpoints: &Endpoints,
    node: u64,
    before: &DrainReply,
) -> Result<DrainReply, CommandError> {
    let now = match ask(endpoints, node, None).await {
        Ok(now) => now,
        Err(error) if error.may_pass() => {
            endpoints.pass_over();
            return Ok(before.clone());
        }
        Err(error) => return Err(error),
    };
    // Another operator took it back, or a node that was down is there again.
    match now.state == "up" {
        true => Err(CommandError::Refused(format!(
            "node {node} is up and no longer draining; retry this command to drain it"
        ))),
        false => Ok(now),
    }
}

/// What is left, and how long that takes at the pace so far.
fn progress(first: &DrainReply, now: &DrainReply, elapsed: Duration) -> String {
    let left = format!(
        "{} with {} bytes must be copied",
        counted(now.needed_blobs, "blob"),
        now.needed_bytes
    );
    let done = first.needed_bytes.saturating_sub(now.needed_bytes);
    match crate::progress::estimate(done, now.needed_bytes, elapsed) {
        Some(time) => format!("{left}, about {time} more"),
        None => left,
    }
}

fn as_json(node: u64, reply: &DrainReply) -> Value {
    json!({
        "id": node, "state": reply.state, "blobs": reply.blobs, "bytes": reply.bytes,
        "needed_blobs": reply.needed_blobs, "needed_bytes": reply.needed_bytes,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_tells_what_is_left_and_how_long_it_takes() {
        let reply = |needed_blobs, needed_bytes| DrainReply {
            needed_blobs,
            needed_bytes,
            ..DrainReply::default()
        };
        let first = reply(10, 1000);
        let left = progress(&first, &first, Duration::from_secs(5));
        assert_eq!(left, "10 blobs with 1000 bytes must be copied");
        for (bytes, seconds) in [(999, 20), (600, 1)] {
            assert!(
                progress(&first, &reply(6, bytes), Duration::from_secs(seconds))
                    .ends_with("copied")
            );
        }
        let left = progress(&first, &reply(6, 600), Duration::from_secs(60));
        assert_eq!(
            left,
            "6 blobs with 600 bytes must be copied, about 1 min 30 s more"
        );
    }

    #[test]
    fn a_removed_node_is_recognised_by_code_and_not_by_text() {
        let mut coded = tonic::Status::failed_precondition("no");
        let code = tonic::metadata::MetadataValue::from_static("NODE_REMOVED");
        coded.metadata_mut().insert("argosy-error-code", code);
        for (status, expected) in [
            (coded, true),
            (tonic::Status::failed_precondition("was removed"), false),
            (tonic::Status::not_found("no"), false),
        ] {
            let error = CommandError::from(status);
            let is_removed = matches!(error, CommandError::NodeRemoved(_));
            assert_eq!(is_removed, expected, "{error:?}");
            assert_eq!((error.exit_code(), error.may_pass()), (1, false));
        }
    }
}
