//! Plans, which describe the effects of a change before it is made. See decision 55.
//!
//! An operation records its effects in a [`Planner`]. It proposes nothing to the log until the caller's [`Review`] has
//! accepted the plan.

mod blocks;
mod expiry;
pub(crate) mod preview;
mod pulls;
mod quotas;
mod review;
mod rules;
mod warning;

use std::collections::BTreeSet;

pub(crate) use input::counted;
use metadata::changes::Overlay;
use metadata::command::ChangeResources;
use metadata::imageset::ImageSets;
use metadata::view::MetadataView;
use metadata::{key, resource};
use oci::{Algorithm, Digest, Hasher, Reference, RepositoryName, Tag};
use proto::admin::{Effect, Plan, ResourceChange};

pub(crate) use self::pulls::{Pulls, scan_database_warning};
pub(crate) use self::quotas::note_filled_quotas;
pub use self::review::{Held, Review, ReviewOptions, Reviewed};
pub(crate) use self::rules::{concerns_images, each_tag, hint, note_rules};
pub(crate) use self::warning::{Warning, harms, hints};
use crate::Principal;

const EFFECTS_MAX: usize = 100;
const CHANGES_MAX: usize = 10_000;
const WARNINGS_MAX: usize = 100;

/// The kind of effect that a change has on a tag or manifest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    Refuse,
    /// Pulls will be refused for an image that an image set lists by digest.
    RefuseImage,
    DeleteTag,
    DeleteImage,
    /// The next retention run is expected to delete the target. This effect is not hashed into the plan's ID, because
    /// otherwise every push would change the ID.
    Expire,
    Unprotect,
    MoveTag,
    CreateTag,
    RestoreImage,
    Allow,
    Protect,
}

impl Action {
    fn name(self) -> &'static str {
        match self {
            Action::Refuse => "refuse",
            Action::RefuseImage => "refuse-image",
            Action::DeleteTag => "delete-tag",
            Action::DeleteImage => "delete-image",
            Action::Expire => "expire",
            Action::Unprotect => "unprotect",
            Action::MoveTag => "move-tag",
            Action::CreateTag => "create-tag",
            Action::RestoreImage => "restore-image",
            Action::Allow => "allow",
            Action::Protect => "protect",
        }
    }
}

/// Builds a plan. It counts all effects but stores only a limited number of them, so its memory use is bounded.
pub(crate) struct Planner {
    plan: Plan,
    hasher: Hasher,
    warned: BTreeSet<String>,
    unlisted_warnings: u64,
}

impl Default for Planner {
    fn default() -> Planner {
        Planner {
            plan: Plan::default(),
            hasher: Hasher::new(Algorithm::Sha256),
            warned: BTreeSet::new(),
            unlisted_warnings: 0,
        }
    }
}

impl Planner {
    /// Adds `parts` to the hash that becomes the plan's ID.
    pub(crate) fn bind(&mut self, parts: &[&[u8]]) {
        for part in parts {
            self.hasher.update(&(part.len() as u64).to_be_bytes());
            self.hasher.update(part);
        }
    }

    /// Adds `more` to the number of effects with this action. Returns true if fewer than `EFFECTS_MAX` such effects
    /// were counted before. The plan then has room for the first of the new effects, and the caller can add it to the
    /// list.
    pub(crate) fn count(&mut self, action: Action, more: u64) -> bool {
        if more == 0 {
            return false;
        }
        let count = self
            .plan
            .counts
            .entry(action.name().to_owned())
            .or_default();
        *count += more;
        *count - more < EFFECTS_MAX as u64
    }

    /// Adds an effect to the plan. `target` is `REPOSITORY:TAG` or `REPOSITORY@DIGEST`.
    pub(crate) fn effect(&mut self, action: Action, target: String, reason: &str) {
        self.record(action, target, [None, None], reason);
    }

    /// Records that a tag is created, moved or deleted. `digests` holds the tag's digest before and after the change.
    pub(crate) fn moved(&mut self, name: &RepositoryName, tag: &Tag, digests: [Option<Digest>; 2]) {
        let action = match digests {
            [None, _] => Action::CreateTag,
            [_, None] => Action::DeleteTag,
            _ => Action::MoveTag,
        };
        self.record(action, format!("{name}:{tag}"), digests, "");
    }

    fn record(
        &mut self,
        action: Action,
        target: String,
        digests: [Option<Digest>; 2],
        reason: &str,
    ) {
        if action != Action::Expire {
            let [before, after] = digests
                .each_ref()
                .map(|one| one.as_ref().map_or(&[][..], Digest::as_bytes));
            self.bind(&[action.name().as_bytes(), target.as_bytes(), before, after]);
        }
        if self.count(action, 1) {
            let [before, after] =
                digests.map(|one| one.map(|one| one.to_string()).unwrap_or_default());
            let (action, reason) = (action.name().to_owned(), reason.to_owned());
            self.plan.effects.push(Effect {
                action,
                target,
                before,
                after,
                reason,
            });
        }
    }

    /// Records a change to a resource. The values in `change` may be truncated, so the caller must hash the full values
    /// with `bind`.
    pub(crate) fn change(&mut self, change: ResourceChange) {
        self.bind(&[&change.kind, &change.name, &change.action].map(String::as_bytes));
        self.plan.changed += 1;
        if self.plan.changes.len() < CHANGES_MAX {
            self.plan.changes.push(change);
        }
    }

    /// Adds warnings to the plan. The text of each warning is hashed into the plan's ID. If you reword a warning, nodes
    /// of different versions will therefore reject each other's plan IDs.
    pub(crate) fn warn(&mut self, warnings: impl IntoIterator<Item = Warning>) {
        for warning in warnings {
            let (Warning::Harm(text) | Warning::Hint(text)) = &warning;
            if self.warned.contains(text) {
                continue;
            }
            self.bind(&[text.as_bytes()]);
            // Hints must not use up the room for harms, because only a listed harm stops the change.
            let is_harm =
                matches!(warning, Warning::Harm(_)) && self.plan.harms.len() < WARNINGS_MAX;
            self.plan.harms.extend(is_harm.then(|| text.clone()));
            if is_harm || self.warned.len() < WARNINGS_MAX {
                self.plan.warnings.push(text.clone());
                self.warned.insert(text.clone());
            } else {
                self.unlisted_warnings += 1;
            }
        }
    }

    /// Adds each text as a [`Warning::Harm`].
    pub(crate) fn harm(&mut self, texts: impl IntoIterator<Item = String>) {
        self.warn(harms(texts));
    }

    /// Adds each text as a [`Warning::Hint`].
    pub(crate) fn hint(&mut self, texts: impl IntoIterator<Item = String>) {
        self.warn(hints(texts));
    }

    /// Adds a hint without hashing it into the plan's ID. Use this method if the hint may appear in a dry run but
    /// not in the real change, so that both plans get the same ID.
    pub(crate) fn hint_outside_id(&mut self, text: Option<String>) {
        let hasher = self.hasher.clone();
        self.hint(text);
        self.hasher = hasher;
    }

    pub(crate) fn note(&mut self, notes: impl IntoIterator<Item = String>) {
        self.plan.notes.extend(notes);
        self.plan.notes.truncate(WARNINGS_MAX);
    }

    pub(crate) fn finish(self) -> Plan {
        let Planner {
            mut plan,
            hasher,
            unlisted_warnings,
            ..
        } = self;
        plan.effects.sort_by_key(Effect::rank);
        plan.effects.truncate(EFFECTS_MAX);
        plan.warnings.extend(
            (unlisted_warnings > 0).then(|| format!("there are {unlisted_warnings} more warnings")),
        );
        plan.id = format!("{:.16}", hasher.finish().hex());
        plan
    }
}

/// Returns a view of the state with `change` applied. The resources that the change writes have no revision in this
/// view.
pub(crate) fn state_after<'v>(view: &'v dyn MetadataView, change: &ChangeResources) -> Overlay<'v> {
    let mut after = Overlay::new(view);
    for put in &change.puts {
        let record = proto::record::Resource {
            body: put.body.clone(),
            ..Default::default()
        };
        after.put(
            key::resource(&put.kind, &put.name),
            prost::Message::encode_to_vec(&record),
        );
    }
    for delete in &change.deletes {
        after.delete(key::resource(&delete.kind, &delete.name));
    }
    after
}

/// Returns "the image set NAME" if the caller may see that set, and a phrase without its name otherwise.
pub(crate) fn image_set(view: &dyn MetadataView, caller: &Principal, name: &str) -> String {
    let is_owned = || matches!(resource::get::<ImageSets>(view, name), Ok(Some(set)) if caller.owns(&set.body.team));
    if caller.authorize_reading().is_ok() || is_owned() {
        format!("the image set {name}")
    } else {
        "somebody else's image set".to_owned()
    }
}

/// Summarizes a list of images as "3 images, such as X". Returns `None` if the list is empty.
pub(crate) fn some_images(images: &[String]) -> Option<String> {
    let count = counted(images.len() as u64, "image");
    Some(format!("{count}, such as {}", images.first()?))
}

/// Formats an image's name as `REPOSITORY:TAG` or `REPOSITORY@DIGEST`.
pub(crate) fn image(name: &RepositoryName, reference: &Reference) -> String {
    match reference {
        Reference::Tag(tag) => format!("{name}:{tag}"),
        Reference::Digest(digest) => format!("{name}@{digest}"),
    }
}
