//! `clusterctl check`.

use std::time::Duration;

use proto::admin::{CheckReply, CheckRequest};
use serde_json::{Value, json};

use crate::client::{self, CommandError, Endpoints};
use crate::output::{self, Format};

/// How often the nodes are asked until they stand at one index: writes go on meanwhile.
const ROUNDS: usize = 20;
/// Between two rounds.
const PAUSE: Duration = Duration::from_millis(250);

/// Asks every member for its state's fingerprint until all stand at one index, and fails when they differ there or
/// when a law of the state is violated.
pub(crate) async fn run(endpoints: &Endpoints, format: Format) -> Result<(), CommandError> {
    let members = client::expected_members(endpoints).await?;
    let mut replies = Vec::new();
    for round in 0..ROUNDS {
        if round > 0 {
            tokio::time::sleep(PAUSE).await;
        }
        replies.clear();
        let asked: Vec<_> = members
            .iter()
            .map(|member| tokio::spawn(ask(endpoints.of(member))))
            .collect();
        for (member, answer) in members.iter().zip(asked) {
            let answer = answer
                .await
                .map_err(|error| CommandError::Refused(error.to_string()))?;
            replies.push(answer.map_err(|error| match error {
                CommandError::Unreachable(why) => CommandError::NodeUnreachable(member.id, why),
                error => error,
            })?);
        }
        if at_one_index(&replies) {
            break;
        }
    }
    match format {
        Format::Json => println!("{:#}", as_json(&replies)),
        Format::Table => print_table(&replies),
    }
    judge(&replies)
}

async fn ask(node: Endpoints) -> Result<CheckReply, CommandError> {
    let mut client = client::connect(&node).await?;
    // The request has no deadline, because a check takes longer as the state grows. Instead, the node returns an error
    // if reading the state stalls.
    Ok(client.check(CheckRequest {}).await?.into_inner())
}

fn at_one_index(replies: &[CheckReply]) -> bool {
    replies
        .windows(2)
        .all(|pair| pair[0].applied_index == pair[1].applied_index)
}

/// The verdict: violated laws, then different states at one index, then states that could not be compared.
fn judge(replies: &[CheckReply]) -> Result<(), CommandError> {
    let refused = |text: String| Err(CommandError::Refused(text));
    if let Some(reply) = replies.iter().find(|reply| !reply.violations.is_empty()) {
        return refused(format!(
            "node {}: {} invariant violations, the first: {}",
            reply.node_id,
            reply.violations.len(),
            reply.violations[0]
        ));
    }
    for (number, one) in replies.iter().enumerate() {
        let other = replies[number + 1..].iter().find(|other| {
            other.applied_index == one.applied_index && other.fingerprint != one.fingerprint
        });
        if let Some(other) = other {
            return refused(format!(
                "nodes {} and {} differ at index {}: the state of one of these nodes is damaged",
                one.node_id, other.node_id, one.applied_index
            ));
        }
    }
    if !at_one_index(replies) {
        return refused(
            "failed to compare the nodes at the same log index; retry under less load".into(),
        );
    }
    Ok(())
}

fn as_json(replies: &[CheckReply]) -> Value {
    let nodes: Vec<Value> = replies
        .iter()
        .map(|reply| {
            json!({
                "id": reply.node_id, "applied_index": reply.applied_index,
                "fingerprint": reply.fingerprint, "violations": reply.violations,
            })
        })
        .collect();
    json!({ "nodes": nodes })
}

fn print_table(replies: &[CheckReply]) {
    let mut table = output::table(&["NODE", "APPLIED", "VIOLATIONS", "FINGERPRINT"]);
    for reply in replies {
        table.add_row(vec![
            reply.node_id.to_string(),
            reply.applied_index.to_string(),
            reply.violations.len().to_string(),
            reply.fingerprint.clone(),
        ]);
    }
    println!("{table}");
    for reply in replies {
        for violation in &reply.violations {
            println!("node {}: {violation}", reply.node_id);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reply(node_id: u64, applied_index: u64, fingerprint: &str) -> CheckReply {
        CheckReply {
            node_id,
            applied_index,
            fingerprint: fingerprint.into(),
            violations: Vec::new(),
        }
    }

    #[test]
    fn equal_states_pass_and_everything_else_is_named() {
        let text = |replies: &[CheckReply]| judge(replies).map_err(|error| error.to_string());
        assert_eq!(text(&[reply(1, 7, "a"), reply(2, 7, "a")]), Ok(()));
        let differ = text(&[reply(1, 7, "a"), reply(2, 8, "b"), reply(3, 7, "c")]).unwrap_err();
        assert!(
            differ.starts_with("nodes 1 and 3 differ at index 7"),
            "{differ}"
        );
        let moving = text(&[reply(1, 7, "a"), reply(2, 8, "b")]).unwrap_err();
        assert!(moving.contains("at the same log index"), "{moving}");
        let mut broken = reply(2, 7, "a");
        broken.violations.push("law".into());
        let violated = text(&[reply(1, 7, "a"), broken]).unwrap_err();
        assert!(
            violated.starts_with("node 2: 1 invariant violations"),
            "{violated}"
        );
    }
}
