//! Oracles for changes that are made without `--yes`.

use proto::admin::Plan;
use serde_json::{Map, Value};

use crate::observe::Observed;
use crate::oracles::{Verdict, deployed, none};
use crate::steps::Step;

/// Checks a step whose plan showed no harm.
pub(crate) fn nothing_unnamed_is_worse(
    step: &Step,
    before: &Observed,
    after: &Observed,
) -> Verdict {
    let is_served = |seen: &Observed, image: &str| seen.pulls.get(image) == Some(&true);
    let wider = after.reach.iter().filter(|(owner, [_, by_tokens])| {
        let [own, had] = before.reach[*owner];
        *by_tokens > own.max(had)
    });
    none("without --yes, an owner got a way out of the team", wider)?;
    if !step.changes_rules() {
        let refused = after.tags.iter().filter(|(tag, digest)| {
            after.pulls.get(*tag) == Some(&false)
                && (is_served(before, tag) || before.tags.get(*tag) != Some(digest))
        });
        none("without --yes, a tag became refused", refused)?;
        let mut lost = deployed(after);
        lost.retain(|image| is_served(before, image) && !is_served(after, image));
        return none("without --yes, a deployed image became unpullable", lost);
    } else if matches!(step, Step::Remove(..) | Step::Deploy(_)) {
        return Ok(());
    }
    none(
        "without --yes, a file made a tag mutable",
        before.immutable.difference(&after.immutable),
    )?;
    let opened = before
        .pulls
        .iter()
        .filter(|(image, was)| !**was && is_served(after, image));
    none("without --yes, a file weakened a pull rule", opened)?;
    let enabled = after
        .accounts
        .can_log_in
        .difference(&before.accounts.can_log_in);
    none("without --yes, a file enabled an account", enabled)?;
    let opens = after.anonymous > before.anonymous && after.anonymous > Some(access::Role::Pull);
    none(
        "without --yes, a file let anybody write",
        opens.then_some(after.anonymous),
    )
}

/// Checks that revoking, disabling, protecting and requiring a new rule are never stopped.
pub(crate) fn safeguards_pass(step: &Step, plan: &Plan, before: &Observed) -> Verdict {
    let has_rule = |kind: &str| before.resources.keys().any(|key| key.0 == kind);
    let is_safeguard = match step {
        Step::Disable(_) | Step::RemoveRoot => true,
        Step::Apply(_, document) => {
            let kinds = serde_json::from_str::<Map<String, Value>>(document).unwrap_or_default();
            let is_new_rule = |kind: &String| {
                ["immutable", "scan", "signature"].contains(&kind.as_str()) && !has_rule(kind)
            };
            kinds.keys().all(is_new_rule)
        }
        _ => false,
    };
    none(
        "a safeguard needs --yes",
        plan.harms.iter().filter(|_| is_safeguard),
    )
}
