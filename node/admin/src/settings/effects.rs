//! Describes what a change of the settings does, for its plan.

use super::Settings;
use super::inspection::shown;
use super::rule::{State, caution};

/// What a plan says about a change of the settings.
#[derive(Default)]
pub(super) struct Effects {
    pub(super) hints: Vec<String>,
    /// A text for each safeguard that gets weaker.
    pub(super) weakened: Vec<String>,
    pub(super) notes: Vec<String>,
    /// The keys whose secret is replaced. Their resources look the same before and after.
    pub(super) new_secrets: Vec<String>,
}

/// Returns what is lost when a key changes from `old` to `new`, if the change weakens a safeguard.
fn loss(key: &str, old: &str, new: &str) -> Option<&'static str> {
    match key {
        "backup.to" => Some("no more backups go to that store, unless a stored schedule names it"),
        "ldap.url" | "oidc.issuer" | "token_server.realm" if new.is_empty() => {
            Some("the users of that source can no longer log in")
        }
        "registry.deletes_enabled" if new == "true" => Some("clients may delete images"),
        "gc.untagged" if new != "[]" => Some("garbage collection deletes untagged manifests"),
        "gc.enabled"
        | "gc.referrers"
        | "gc.grace_ms"
        | "gc.condemn_delay_ms"
        | "gc.quarantine_ms"
        | "gc.undelete_ms" => (caution(key, new) < caution(key, old))
            .then_some("garbage collection deletes more, or sooner"),
        _ => None,
    }
}

/// Returns a hint if a duration or a size is so small that its unit was probably forgotten.
fn missing_unit(key: &str, typed: &str) -> Option<String> {
    let number = typed
        .parse()
        .ok()
        .filter(|number| (1..1000_u64).contains(number))?;
    let units = [("_ms", "milliseconds", "min"), ("_bytes", "bytes", "MiB")];
    let (_, unit, example) = units.iter().find(|(suffix, ..)| key.ends_with(suffix))?;
    Some(format!(
        "{key} has no unit, so it counts as {number} {unit}; write a unit, as in {number}{example}"
    ))
}

impl Settings {
    /// Compares the inherited values before and after a change.
    pub(super) fn effects(&self, before: &State, after: &State) -> Effects {
        let (old_values, mut effects) = (self.inherited(before), Effects::default());
        for (key, new) in self.inherited(after) {
            let Some(old) = old_values.get(&key).filter(|old| **old != new) else {
                continue;
            };
            let typed = after.commanded.get(&key);
            (effects.hints).extend(typed.and_then(|typed| missing_unit(&key, typed)));
            let [from, to] = [old, &new].map(|value| shown(&key, value));
            let text = format!("{key} changes from {from:?} to {to:?}");
            if from == to {
                effects.new_secrets.push(key);
            } else if let Some(loss) = loss(&key, old, &new) {
                effects.weakened.push(format!("{text}, so {loss}"));
            } else if before.commanded.get(&key) == typed {
                effects.notes.push(text);
            }
        }
        effects
    }
}
