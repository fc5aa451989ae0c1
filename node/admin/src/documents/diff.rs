//! Compares resources before and after a change, field by field, and derives warnings from the differences.

use std::collections::BTreeSet;

use access::kinds::Tokens;
use metadata::command::ChangeResources;
use metadata::resource::{self, Kind};
use oci::{Algorithm, Digest};
use proto::admin::{FieldChange, ResourceChange};
use serde_json::Value;

use super::{CODECS, Described, entry_of};
use crate::Result;
use crate::comparison::{self, Comparison};
use crate::plan::{Planner, Warning};
use crate::settings::Shared;

const VALUE_MAX_CHARS: usize = 500;
const PEM_START: &str = "-----BEGIN";
/// The fields that a file can omit without weakening a rule or widening access.
const HARMLESS_TO_OMIT: [&str; 10] = [
    "force_overwrite",
    "ignore_residency",
    "prune",
    "description",
    "exempt",
    "max_rate",
    "max_size",
    "max_idle",
    "ttl",
    "optional_images",
];

pub(super) type Compare = fn(&Comparison<'_>, &str, &mut Planner) -> Result<()>;

/// Adds the changed resources to the plan, with the warnings that follow from the comparison. Resource kinds that have no
/// document format are not listed.
pub(crate) fn compare(
    comparison: &Comparison<'_>,
    change: &ChangeResources,
    planner: &mut Planner,
) -> Result<()> {
    // New tokens are left out. Their IDs are random, so planning the same change twice would give different plans.
    let puts = change
        .puts
        .iter()
        .filter(|one| one.kind != Tokens::NAME)
        .map(|one| (&one.kind, &one.name));
    for (kind, name) in puts.chain(change.deletes.iter().map(|one| (&one.kind, &one.name))) {
        if let Some(codec) = CODECS.iter().find(|codec| codec.kind == kind) {
            (codec.compare)(comparison, name, planner)?;
        } else if kind == Shared::NAME {
            one::<Shared>(comparison, name, planner)?;
        }
    }
    comparison.note_accounts(change, planner)
}

pub(super) fn about<K: Kind>(name: &str, text: &str) -> String {
    let is_rule = [
        "immutable",
        "quota",
        "retention",
        "scan",
        "signature",
        "sync",
    ]
    .contains(&K::NAME);
    format!(
        "the {}{} {name} {text}",
        K::NAME,
        if is_rule { " rule" } else { "" }
    )
}

pub(super) fn one<K: Described>(
    comparison: &Comparison<'_>,
    name: &str,
    planner: &mut Planner,
) -> Result<()> {
    let ([view, next], authority) = (comparison.states, comparison.authority);
    let (before, after) = (
        resource::get::<K>(view, name)?,
        resource::get::<K>(next, name)?,
    );
    // Hide resources that the caller may not see. A change can include such resources: when an owner deletes a robot,
    // the robot's grants on other people's repositories are deleted too.
    let is_seen = |stored| {
        K::NAME == Tokens::NAME || authority.is_some_and(|authority| authority.sees::<K>(stored))
    };
    if !before.iter().chain(&after).any(is_seen) {
        return Ok(());
    }
    let [before, after] = [before, after].map(|stored| stored.map(|stored| K::redact(stored.body)));
    let [old, new] = [&before, &after].map(|body| {
        body.as_ref()
            .map_or(Value::Null, |body| entry_of::<K>(name, body))
    });
    if old == new {
        return Ok(());
    }
    let remarks = comparison.entry::<K>(name, before.as_ref(), after.as_ref())?;
    let lost = dropped::<K>(&old, &new).filter(|_| !comparison.is_named);
    let about = |text: String| about::<K>(name, &text);
    let warnings = remarks.warnings.into_iter().chain(lost);
    planner.warn(warnings.map(|warning| warning.map(about)));
    planner.note(remarks.notes.into_iter().map(about));
    planner.bind(&[old.to_string().as_bytes(), new.to_string().as_bytes()]);
    let keys = BTreeSet::from_iter(
        [&old, &new]
            .into_iter()
            .flat_map(Value::as_object)
            .flat_map(|entry| entry.keys()),
    );
    let fields = keys
        .into_iter()
        .filter(|key| old[key] != new[key])
        .map(|key| field(key, &old[key], &new[key]));
    let action = match (before, after) {
        (None, _) => "create",
        (_, None) => "delete",
        _ => "update",
    };
    planner.change(ResourceChange {
        kind: K::NAME.to_owned(),
        name: name.to_owned(),
        action: action.to_owned(),
        fields: fields.collect(),
    });
    Ok(())
}

/// Returns a warning if the new entry omits fields that the old entry had.
fn dropped<K: Described>(old: &Value, new: &Value) -> Option<Warning> {
    let new = new.as_object()?;
    let lost = old.as_object()?.keys().map(String::as_str);
    // `by_owner` is skipped because `crossing` already warns about it.
    let lost =
        Vec::from_iter(lost.filter(|key| {
            !new.contains_key(*key) && !K::WARNS_OF.contains(key) && *key != "by_owner"
        }));
    comparison::loses(&lost).map(|text| of_omitted(&lost, text))
}

/// Classifies a warning about the omitted fields `keys`.
fn of_omitted(keys: &[&str], text: String) -> Warning {
    if keys.iter().all(|key| HARMLESS_TO_OMIT.contains(key)) {
        Warning::Hint(text)
    } else {
        Warning::Harm(text)
    }
}

/// Returns a warning if fields are reset to their defaults because the new entry omits them. `given` lists the keys in
/// the new entry.
pub(super) fn reset(old: &Value, new: &Value, given: &[String]) -> Option<Warning> {
    // These fields are derived from other fields or from the caller's identity, so omitting them resets nothing.
    const DERIVED: [&str; 3] = ["by_owner", "team", "namespace"];
    let is_given = |key: &str| {
        given
            .iter()
            .any(|one| one == key || (one == "follow" && key == "events"))
    };
    let changed = new
        .as_object()?
        .iter()
        .filter(|(key, value)| old.get(key).is_some_and(|old| old != *value));
    // `required` is skipped because signature rules have their own warning for it.
    let keys = changed
        .map(|(key, _)| key.as_str())
        .filter(|key| *key != "required");
    let keys = Vec::from_iter(keys.filter(|key| !is_given(key) && !DERIVED.contains(key)));
    (!keys.is_empty()).then(|| {
        let text = format!("returns to the default of {}, because the new definition replaces all earlier settings", keys.join(" and "));
of_omitted(&keys, text)
    })
}

/// Returns a warning if an administrator's entry affects a resource that a team or a repository owner manages.
pub(super) fn crossing<K: Described>(
    stored: Option<&K::Body>,
    is_by_owner: bool,
) -> Option<String> {
    let whose = match stored {
        Some(body) if !K::team(body).is_empty() => format!("belongs to the team {}", K::team(body)),
        _ if is_by_owner || stored.is_some_and(K::is_by_owner) => "is by_owner".to_owned(),
        _ => return None,
    };
    Some(format!(
        "{whose}, so this entry may undo a change by the team's owners; `get --mine` leaves the teams' entries out"
    ))
}

fn field(key: &str, old: &Value, new: &Value) -> FieldChange {
    let side = |own: &Value, other: &Value| {
        if key == "images" {
            shown(&without(own, other))
        } else {
            shown(own)
        }
    };
    FieldChange {
        name: key.to_owned(),
        before: side(old, new),
        after: side(new, old),
    }
}

/// Returns the items of `list` that are not in `other`. Used to show only the differences between two long lists.
fn without(list: &Value, other: &Value) -> Value {
    let other = BTreeSet::from_iter(
        other
            .as_array()
            .into_iter()
            .flatten()
            .flat_map(Value::as_str),
    );
    let own = list
        .as_array()
        .into_iter()
        .flatten()
        .flat_map(Value::as_str);
    let rest = Vec::from_iter(own.filter(|item| !other.contains(item)));
    if rest.is_empty() {
        Value::Null
    } else {
        rest.into()
    }
}

fn shown(value: &Value) -> String {
    let text = match value {
        Value::Null => return String::new(),
        Value::String(pem) if pem.contains(PEM_START) => {
            let blocks = pem.split(PEM_START).skip(1);
            Value::from_iter(blocks.map(|block| {
                format!(
                    "{:.19}",
                    Digest::of(Algorithm::Sha256, block.trim().as_bytes()).to_string()
                )
            }))
            .to_string()
        }
        value => value.to_string(),
    };
    match text.char_indices().nth(VALUE_MAX_CHARS) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text,
    }
}
