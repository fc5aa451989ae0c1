//! Formats the plans of changes, and the reasons why an image is kept. `clusterctl` and the web UI both use this
//! module, so that their wording is the same.

use crate::admin::{Effect, KeepReason, Plan};

/// The actions that a plan's effects can have, most severe first. Each entry has the action's name, followed by the
/// verb and the singular and plural object for the plan's summary.
const ACTIONS: [(&str, &str, &str, &str); 11] = [
    ("refuse", "refuses pulls of", "tag", "tags"),
    (
        "refuse-image",
        "refuses pulls of",
        "digest in image sets",
        "digests in image sets",
    ),
    ("delete-tag", "deletes", "tag", "tags"),
    ("delete-image", "deletes", "manifest", "manifests"),
    (
        "expire",
        "lets retention delete",
        "tag or untagged image at its next run",
        "tags or untagged images at its next run",
    ),
    ("unprotect", "makes", "tag mutable", "tags mutable"),
    ("move-tag", "moves", "tag", "tags"),
    ("create-tag", "creates", "tag", "tags"),
    ("restore-image", "restores", "manifest", "manifests"),
    ("allow", "allows pulls of", "tag", "tags"),
    ("protect", "makes", "tag immutable", "tags immutable"),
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
        let phrase = |verb: &str, count: u64, one: &str, many: &str| {
            format!("{verb} {count} {}", if count == 1 { one } else { many })
        };
        let changed =
            (self.changed > 0).then(|| phrase("changes", self.changed, "resource", "resources"));
        let effects = ACTIONS.iter().filter_map(|(action, verb, one, many)| {
            Some(phrase(verb, *self.counts.get(*action)?, one, many))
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
