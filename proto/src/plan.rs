//! Formats the plans of changes, and the reasons why an image is kept. `clusterctl` and the web UI both use this
//! module, so that their wording is the same.

use crate::admin::{Effect, KeepReason, Plan};

/// The actions that a plan's effects can have, most severe first. Each entry has the action's name, followed by the
/// verb, noun and suffix for the plan's summary.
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
    (
        "expire",
        "lets retention delete",
        "tag or untagged image",
        " at its next run",
    ),
    ("unprotect", "makes", "tag", " mutable"),
    ("move-tag", "moves", "tag", ""),
    ("create-tag", "creates", "tag", ""),
    ("restore-image", "restores", "manifest", ""),
    ("allow", "allows pulls of", "tag", ""),
    ("protect", "makes", "tag", " immutable"),
];

impl Effect {
    /// Returns true if the effect deletes a tag or an image, blocks pulls, or removes a protection.
    pub fn is_loss(&self) -> bool {
        ACTIONS
            .iter()
            .take_while(|(name, ..)| *name != "move-tag")
            .any(|(name, ..)| *name == self.action)
    }

    /// Returns the sort position of the effect. More severe effects have lower numbers.
    pub fn rank(&self) -> usize {
        let position = ACTIONS.iter().position(|(name, ..)| *name == self.action);
        position.unwrap_or(ACTIONS.len())
    }
}

impl Plan {
    /// Returns a one-line summary, such as "changes 1 resource, refuses pulls of 2 tags".
    pub fn summary(&self) -> String {
        let phrase = |verb: &str, count: u64, noun: &str, rest: &str| {
            if count == 1 {
                format!("{verb} 1 {noun}{rest}")
            } else {
                format!("{verb} {count} {}s{rest}", noun.replace(" or ", "s or "))
            }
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

    /// Returns the number of changes and effects that the plan counts but does not list.
    pub fn unlisted(&self) -> u64 {
        let all = self.changed + self.counts.values().sum::<u64>();
        all.saturating_sub((self.changes.len() + self.effects.len()) as u64)
    }
}

impl KeepReason {
    /// Returns the kinds of deletion that this reason prevents, as text such as "retention, cache eviction".
    pub fn deleters(&self) -> String {
        let has = |name: &str| self.stops.iter().any(|one| one == name);
        let words = self.stops.iter().filter_map(|name| match name.as_str() {
            "person" => Some("manual deletion"),
            "pruning" => Some("pruning by imports or sync rules"),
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
