//! Finds the action patterns of a webhook that cannot match any event that the webhook may receive.

use metadata::event::{QUOTA_WARNING, SCAN_REFUSAL, TAG_UPDATE};
use metadata::kinds::KINDS;
use oci::glob_matches;
use proto::resource::Webhook;

use crate::envelope::Format;

/// The actions of the events that concern a repository's content, separated by spaces. The `docker` format can
/// represent only these events.
const CONTENT_ACTIONS: &str = "blob.push blob.mount blob.delete manifest.push manifest.delete manifest.restore manifest.collect \
    tag.set tag.delete tag.restore";
/// The actions of the events that concern the whole cluster. In addition to these, each audited kind of resource has
/// the actions `KIND.put` and `KIND.delete`.
const CLUSTER_ACTIONS: &str = "autopilot.add autopilot.voters autopilot.transfer autopilot.down autopilot.drain \
    autopilot.reinstate autopilot.remove autopilot.rebalance autopilot.fail backup.start backup.restore bucket.leave \
    bucket.restore certs.rotate cluster.recover content.publish gc.run gc.pause gc.resume gc.delete leader.transfer member.add \
    member.remove member.promote member.demote member.token node.join node.state node.remove placement.set rebalance.start \
    rebalance.stop replication.set scrub.start";

/// Returns the reason why `pattern` cannot match any event that the webhook may receive, or `None` if the pattern can
/// match such an event.
fn obstacle(webhook: &Webhook, pattern: &str) -> Option<&'static str> {
    let matches = |action: &str| glob_matches(pattern, action);
    if pattern == TAG_UPDATE || CONTENT_ACTIONS.split(' ').any(matches) {
        return None;
    }
    let names_repositories = matches(QUOTA_WARNING) || matches(SCAN_REFUSAL);
    let mut audited = KINDS.iter().filter(|kind| !kind.is_bookkeeping());
    let is_of_cluster = CLUSTER_ACTIONS.split(' ').any(matches)
        || audited.any(|kind| {
            ["put", "delete"]
                .iter()
                .any(|verb| matches(&format!("{}.{verb}", kind.name)))
        });
    if !names_repositories && !is_of_cluster {
        Some("actions are named like manifest.push and tag.delete")
    } else if webhook.format == Format::Docker.name() {
        Some(
            "the format docker has only blob, manifest and tag events, so use --format cloudevents",
        )
    } else if !names_repositories && !webhook.repositories.is_empty() {
        Some("a webhook that is limited to repositories does not get cluster-wide events")
    } else {
        None
    }
}

/// Returns a phrase for each action pattern that cannot match any event that the webhook may receive.
pub fn unmatched_actions(webhook: &Webhook) -> Vec<String> {
    let phrase = |pattern: &String| {
        let reason = obstacle(webhook, pattern)?;
        Some(format!("gets no event by the action {pattern}; {reason}"))
    };
    webhook.actions.iter().filter_map(phrase).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_action_must_exist_and_fit_the_format_and_the_repositories() {
        for (action, format, repositories, reason) in [
            ("*.delete", "docker", "a/*", ""),
            ("grant.*", "cloudevents", "", ""),
            ("scan.*", "slack", "a/*", ""),
            ("grant.*", "docker", "", "--format"),
            ("scan.refuse", "docker", "a/*", "--format"),
            ("grant.*", "cloudevents", "a/*", "limited to repositories"),
            ("scan.completed", "cloudevents", "", "are named like"),
            ("gc.done", "cloudevents", "", "are named like"),
        ] {
            let webhook = Webhook {
                actions: vec![action.to_owned()],
                format: format.to_owned(),
                repositories: repositories
                    .split_terminator(',')
                    .map(str::to_owned)
                    .collect(),
                ..Webhook::default()
            };
            let said = unmatched_actions(&webhook).concat();
            assert_eq!(said.is_empty(), reason.is_empty(), "{action}: {said}");
            assert!(said.contains(reason), "{action}: {said}");
        }
    }

    #[test]
    fn every_action_in_the_manual_is_known() {
        let manual = include_str!("../../../deploy/docs/audit.md");
        let rows = manual.lines().filter_map(|line| line.strip_prefix("| `"));
        let cells = rows.filter_map(|row| row.split(" | ").next());
        let quoted = cells.flat_map(|cell| cell.split('`').step_by(2));
        let actions = Vec::from_iter(quoted.filter(|text| text.find('.').is_some_and(|at| at > 0)));
        assert!(actions.len() > 80, "{actions:?}");
        for action in actions {
            assert_eq!(obstacle(&Webhook::default(), action), None, "{action}");
        }
    }
}
