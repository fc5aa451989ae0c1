//! A plan, and a reason to keep an image, in words: the same in `clusterctl` and the UI.

use crate::admin::{Effect, KeepReason, Plan};

/// The actions of effects, gravest first: each with its verb, its noun and the rest of its phrase.
const ACTIONS: [(&str, &str, &str, &str); 11] = [
    ("refuse", "refuses pulls of", "tag", ""),
    (
        "refuse-image",
        "refuses pulls of",
        "digest",
        " in image sets",
    ),
    ("delete-tag", "deletes", "tag", ""),
    ("delete-image", "deletes", "manifest", ""),
    ("expire", "lets retention delete", "tag", " at its next run"),
    ("unprotect", "makes", "tag", " mutable"),
    ("move-tag", "moves", "tag", ""),
    ("create-tag", "creates", "tag", ""),
    ("restore-image", "restores", "manifest", ""),
    ("allow", "allows pulls of", "tag", ""),
    ("protect", "makes", "tag", " immutable"),
];

impl Effect {
    /// Whether it takes an image, a pull or a protection away.
    pub fn is_loss(&self) -> bool {
        ACTIONS
            .iter()
            .take_while(|(name, ..)| *name != "move-tag")
            .any(|(name, ..)| *name == self.action)
    }

    /// Lower is graver.
    pub fn rank(&self) -> usize {
        let position = ACTIONS.iter().position(|(name, ..)| *name == self.action);
        position.unwrap_or(ACTIONS.len())
    }
}

impl Plan {
    /// Such as "changes 1 resource, refuses pulls of 2 tags".
    pub fn summary(&self) -> String {
        let phrase = |verb: &str, count: u64, noun: &str, rest: &str| {
            format!(
                "{verb} {count} {noun}{}{rest}",
                if count == 1 { "" } else { "s" }
            )
        };
        let changed = (self.changed > 0).then(|| phrase("changes", self.changed, "resource", ""));
        let effects = ACTIONS.iter().filter_map(|(action, verb, noun, rest)| {
            Some(phrase(verb, *self.counts.get(*action)?, noun, rest))
        });
        let all = changed
            .into_iter()
            .chain(effects)
            .reduce(|all, one| format!("{all}, {one}"));
        all.unwrap_or_else(|| "changes nothing".to_owned())
    }

    /// The changes and effects that are only counted.
    pub fn unlisted(&self) -> u64 {
        let all = self.changed + self.counts.values().sum::<u64>();
        all.saturating_sub((self.changes.len() + self.effects.len()) as u64)
    }
}

impl KeepReason {
    /// Such as "owners' retention, pruning".
    pub fn deleters(&self) -> String {
        let has = |name: &str| self.stops.iter().any(|one| one == name);
        let words = self.stops.iter().filter_map(|name| match name.as_str() {
            "person" => Some("deletes on request"),
            "admin-retention" => Some("retention"),
            "owner-retention" if has("admin-retention") => None,
            "owner-retention" => Some("owners' retention"),
            "eviction" => Some("cache eviction"),
            "collection" => Some("garbage collection"),
            name => Some(name),
        });
        Vec::from_iter(words).join(", ")
    }
}
