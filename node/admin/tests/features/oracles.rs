//! What must hold after every step.

use std::collections::BTreeSet;

use access::Role;
use proto::admin::{Plan, RequestVerdict};
use serde_json::Value;

use crate::observe::Observed;
use crate::steps::{Actor, EXPIRED, Step};
use crate::world::Outcome;
use crate::{harm, unattended};

pub(crate) struct Finding {
    pub(crate) oracle: &'static str,
    pub(crate) detail: String,
}

pub(crate) type Verdict = Result<(), Finding>;

/// Fails with the first of `offenders`.
pub(crate) fn none<T: std::fmt::Debug>(
    oracle: &'static str,
    offenders: impl IntoIterator<Item = T>,
) -> Verdict {
    offenders.into_iter().next().map_or(Ok(()), |first| {
        let detail = format!("{first:?}");
        Err(Finding { oracle, detail })
    })
}

pub(crate) fn judge(
    step: &Step,
    outcome: &Outcome,
    before: &Observed,
    after: &Observed,
) -> Verdict {
    if matches!(step, Step::Retain(_) | Step::Collect) {
        reasons_held(before, after)?;
    }
    explanations_agree(step, outcome, before, after)?;
    let Outcome::Changed(plan) = outcome else {
        return Ok(());
    };
    if plan.warnings.is_empty() {
        pulls_are_no_worse(before, after)?;
        protections_are_no_worse(step, before, after)?;
        access_is_no_worse(before, after)?;
        unattended::nothing_is_worse(step, before, after)?;
    }
    if plan.harms.is_empty() {
        harm::nothing_unnamed_is_worse(step, before, after)?;
    }
    harm::safeguards_pass(step, plan, before)?;
    unattended::ordinary_changes_pass(step, plan, before, after)?;
    effects_match(step, plan, before, after)
}

fn difference(before: &Observed, after: &Observed) -> BTreeSet<(&'static str, String)> {
    let mut effects = BTreeSet::new();
    for tag in BTreeSet::from_iter(before.tags.keys().chain(after.tags.keys())) {
        let (old, new) = (before.tags.get(tag), after.tags.get(tag));
        let mut add = |action| effects.insert((action, tag.clone()));
        match (old, new) {
            (None, _) => add("create-tag"),
            (_, None) => add("delete-tag"),
            _ => old != new && add("move-tag"),
        };
        match (before.pulls.get(tag), after.pulls.get(tag)) {
            (Some(false), Some(true)) => add("allow"),
            (was, Some(false)) => (was == Some(&true) || old != new) && add("refuse"),
            _ => false,
        };
        match (
            before.immutable.contains(tag),
            after.immutable.contains(tag),
        ) {
            (false, true) => old.is_some() && add("protect"),
            (true, false) => new.is_some() && add("unprotect"),
            _ => false,
        };
    }
    for image in before.manifests.difference(&after.manifests) {
        effects.insert(("delete-image", image.clone()));
    }
    effects
}

fn effects_match(step: &Step, plan: &Plan, before: &Observed, after: &Observed) -> Verdict {
    let mut observed = difference(before, after);
    // A release's copies are implied by its tags.
    if !matches!(step, Step::Release(..)) {
        let new = after.manifests.difference(&before.manifests);
        observed.extend(new.map(|image| ("restore-image", image.clone())));
    }
    let (forecast, effects): (Vec<_>, Vec<_>) =
        plan.effects.iter().partition(|one| one.action == "expire");
    let planned = BTreeSet::from_iter(
        effects
            .iter()
            .map(|one| (one.action.as_str(), one.target.clone())),
    );
    none(
        "an effect is missing from the plan",
        observed.difference(&planned),
    )?;
    // A plan lists the verdicts of only those digests that a set names.
    let is_verdict = |(action, image): &&(&str, String)| {
        let verdicts = [before, after].map(|seen| seen.pulls.get(image).copied());
        *action == "refuse-image"
            && verdicts == [Some(true), Some(false)]
            && deployed(after).contains(image)
    };
    let invented = planned.difference(&observed).filter(|one| !is_verdict(one));
    none("a planned effect did not happen", invented)?;
    let forecast = BTreeSet::from_iter(forecast.iter().map(|one| one.target.clone()));
    none(
        "the forecast has what retention keeps",
        forecast.difference(&after.expiring),
    )?;
    if step.changes_rules() {
        let new = after.expiring.difference(&before.expiring);
        let missed =
            new.filter(|image| after.tags.contains_key(*image) && !forecast.contains(*image));
        none("the forecast lacks a tag that retention deletes", missed)?;
    }
    Ok(())
}

pub(crate) fn deployed(seen: &Observed) -> BTreeSet<&String> {
    seen.sets.values().flatten().collect()
}

fn pulls_are_no_worse(before: &Observed, after: &Observed) -> Verdict {
    let is_served = |seen: &Observed, image: &str| seen.pulls.get(image) == Some(&true);
    let refused = after
        .tags
        .keys()
        .filter(|tag| after.pulls.get(*tag) == Some(&false));
    none(
        "strict passed a tag that became refused",
        refused.clone().filter(|tag| is_served(before, tag)),
    )?;
    none(
        "strict passed a tag that is published refused",
        refused.filter(|tag| before.tags.get(*tag) != after.tags.get(*tag)),
    )?;
    let mut lost = deployed(after);
    lost.retain(|image| is_served(before, image) && !is_served(after, image));
    none(
        "strict passed a deployed image that became unpullable",
        lost,
    )?;
    none(
        "strict passed a repository that stops taking pushes",
        before.with_room.difference(&after.with_room),
    )
}

fn protections_are_no_worse(step: &Step, before: &Observed, after: &Observed) -> Verdict {
    none(
        "strict passed a tag that became mutable",
        before.immutable.difference(&after.immutable),
    )?;
    if !step.changes_rules() {
        return Ok(());
    }
    let (was_deployed, mut doomed) = (deployed(before), BTreeSet::new());
    for (set, images) in &after.sets {
        let key = ("imageset".to_owned(), set.clone());
        let is_written = before.resources.get(&key) != after.resources.get(&key)
            || matches!(step, Step::Deploy(_) if set == "deployed");
        // The leader may resolve a missing image of another set while the step runs. The plan cannot know of that image.
        doomed.extend(
            images
                .iter()
                .filter(|image| is_written || was_deployed.contains(image)),
        );
    }
    doomed.retain(|image| {
        after.expiring.contains(*image)
            && !(before.expiring.contains(*image) && was_deployed.contains(image))
    });
    none(
        "strict passed a deployed image that retention deletes",
        doomed,
    )?;
    for (key, new) in &after.resources {
        let old = before.resources.get(key).unwrap_or(&Value::Null);
        if old == new {
            continue;
        }
        // `keep_last: 0` is how a rule without conditions is written, so there is nothing to drop.
        let fields = old.as_object().into_iter().flatten();
        let mut keys = fields
            .filter(|(key, value)| *key != "keep_last" || **value != 0)
            .filter(|(key, value)| *key != "allow" || **value != serde_json::json!([EXPIRED]))
            .map(|(key, _)| key);
        none(
            "strict passed a dropped field",
            keys.find(|key| new.get(key).is_none()),
        )?;
        if key.0 == "imageset" {
            let keeps_nothing = after.sets.get(&key.1).is_none_or(BTreeSet::is_empty);
            none(
                "strict passed a set that keeps nothing",
                keeps_nothing.then_some(key),
            )?;
            // A new set replaces no list of an owner, and only adds protection.
            let is_undone = !old.is_null()
                && new.get("team").is_some()
                && !matches!(step, Step::Apply(Actor::Owner, _));
            none(
                "strict let a file undo an owner's set",
                is_undone.then_some(key),
            )?;
        }
    }
    Ok(())
}

fn access_is_no_worse(before: &Observed, after: &Observed) -> Verdict {
    let opens = after.anonymous > before.anonymous && after.anonymous > Some(Role::Pull);
    none(
        "strict passed write access for anonymous",
        opens.then_some(after.anonymous),
    )?;
    let wider = after.reach.iter().filter(|(owner, [_, by_tokens])| {
        let [own, had] = before.reach[*owner];
        *by_tokens > own.max(had)
    });
    none("strict passed an owner's way out of the team", wider)
}

/// Stated without the product's table of reasons.
fn reasons_held(before: &Observed, after: &Observed) -> Verdict {
    let exists = |seen: &Observed, image: &str| {
        seen.tags.contains_key(image) || seen.manifests.contains(image)
    };
    let is_gone = |image: &&String| exists(before, image) && !exists(after, image);
    let named = before.sets.values().flatten();
    none("a deleter took what a set names", named.filter(is_gone))?;
    none(
        "a deleter took an immutable tag",
        before.immutable.iter().filter(is_gone),
    )?;
    let needed = before
        .needed_by
        .iter()
        .filter(|(_, by)| after.manifests.contains(by));
    none(
        "a deleter took what an index or a subject needs",
        needed.map(|(image, _)| image).filter(is_gone),
    )?;
    let spared = before
        .tags
        .keys()
        .filter(|tag| !before.expiring.contains(*tag));
    none(
        "a deleter took a tag that the dry run kept",
        spared.filter(is_gone),
    )
}

fn explanations_agree(
    step: &Step,
    outcome: &Outcome,
    before: &Observed,
    after: &Observed,
) -> Verdict {
    let is_allowed =
        |verdict: &Option<RequestVerdict>| verdict.as_ref().unwrap().outcome == "allowed";
    for (image, explained) in &after.explained {
        let is_served = after.pulls.get(image) == Some(&true);
        none(
            "explain disagrees with a pull",
            (is_allowed(&explained.pull) != is_served).then_some(explained),
        )?;
        let takes = after.with_room.contains(explained.repository.as_str())
            && !after.immutable.contains(image);
        none(
            "explain disagrees with a push",
            (is_allowed(&explained.push) != takes).then_some(explained),
        )?;
        let what = if explained.tag.is_empty() {
            "the manifest".to_owned()
        } else {
            format!("the tag {}:", explained.tag)
        };
        let is_due = explained.deletions.iter().any(|text| text.contains(&what));
        none(
            "explain disagrees with a dry run",
            (is_due != after.expiring.contains(image)).then_some(explained),
        )?;
    }
    if let Step::Push(repository, tag, _) = step {
        let explained = &before.explained[&format!("{repository}:{tag}")];
        // A quota that is not full may still lack room for a whole layer.
        let has_quota = before.resources.keys().any(|key| key.0 == "quota");
        let is_wrong =
            is_allowed(&explained.push) && matches!(outcome, Outcome::Refused) && !has_quota;
        none(
            "explain disagrees with a push",
            is_wrong.then_some(explained),
        )?;
    }
    reasons_were_true(step, before, after)
}

fn reasons_were_true(step: &Step, before: &Observed, after: &Observed) -> Verdict {
    let deleters: &[&str] = match step {
        Step::Retain(_) => &["admin-retention", "owner-retention"],
        Step::Collect => &["collection"],
        _ => return Ok(()),
    };
    let taken = before.explained.iter().filter(|(image, _)| {
        before.pulls.contains_key(*image) && !after.pulls.contains_key(*image)
    });
    let wrongly = taken.filter(|(_, explained)| {
        let mut reasons = explained
            .reasons
            .iter()
            .filter(|reason| reason.keeps_tag || explained.tag.is_empty());
        reasons.any(|reason| {
            let has_gone = reason.kind == "index"
                && !after
                    .manifests
                    .contains(&format!("{}@{}", explained.repository, reason.name));
            !has_gone
                && deleters
                    .iter()
                    .all(|deleter| reason.stops.iter().any(|stopped| stopped == deleter))
        })
    });
    none(
        "a deleter took what explain said that it would not",
        wrongly,
    )
}
