//! Predicts what retention will delete after a change to rules or image sets.

use std::collections::{BTreeMap, BTreeSet};

use metadata::view::MetadataView;
use oci::{Reference, RepositoryName, Tag};
use policy::{Policies, Rules, retention};

use super::{Action, Planner, Pulls, image, image_set};
use crate::{Principal, Result};

/// The names of an owner's image set and of an administrator's retention rule that may delete the set's images.
type Conflict = (String, String);

/// How soon an administrator's retention rule will delete an image in an owner's image set.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Risk {
    /// The next retention run keeps the image.
    Later,
    /// The next retention run deletes the image with or without this change, and the change does not write the image set.
    DueAnyway,
    Due,
}

/// Collects the effects of a change on retention. It spans all affected repositories, because an image set may move
/// from one repository to another.
pub(super) struct Expiry<'a> {
    states: [&'a dyn MetadataView; 2],
    now_ms: u64,
    /// The conflicts that exist before the change.
    known: BTreeSet<Conflict>,
    /// The image sets that the change writes.
    written_sets: BTreeSet<&'a str>,
    /// The conflicts that exist after the change, each with the image that is most at risk.
    conflicts: BTreeMap<Conflict, (Risk, String)>,
    /// The tags and manifests that the next retention run will delete. They are only collected for repositories where
    /// the run may delete a signed index but keep one of its platform manifests.
    unsigning: Vec<(RepositoryName, Reference)>,
}

impl<'a> Expiry<'a> {
    pub(super) fn new(
        states: [&'a dyn MetadataView; 2],
        written_sets: BTreeSet<&'a str>,
        now_ms: u64,
    ) -> Expiry<'a> {
        Expiry {
            states,
            written_sets,
            now_ms,
            known: BTreeSet::new(),
            conflicts: BTreeMap::new(),
            unsigning: Vec::new(),
        }
    }

    /// Adds the effects of the change on one repository. The next retention run is simulated only if a retention rule
    /// may override an image set, or if the repository requires signatures.
    pub(super) fn add(&mut self, name: &RepositoryName) -> Result<()> {
        let [view, after] = self.states;
        let known = retention::overruled(view, name)?;
        self.known.extend(
            known
                .iter()
                .map(|((set, _), rule)| (set.clone(), rule.clone())),
        );
        let exposed = retention::overruled(after, name)?;
        let needs_signature = Rules::load(after, name)?.require_signature();
        if exposed.is_empty() && !needs_signature {
            return Ok(());
        }
        let run = retention::next_run(after, name, self.now_ms)?;
        let deleted = run.deleted.iter().filter(|_| !exposed.is_empty());
        let deleted = BTreeSet::from_iter(deleted.map(|reference| image(name, reference)));
        let mut deleted_anyway = BTreeSet::new();
        if known.keys().any(|(set, image)| {
            deleted.contains(image) && !self.written_sets.contains(set.as_str())
        }) {
            let run = retention::next_run(view, name, self.now_ms)?;
            deleted_anyway.extend(run.deleted.iter().map(|reference| image(name, reference)));
        }
        for ((set, image), rule) in exposed {
            let risk = if !deleted.contains(&image) {
                Risk::Later
            } else if deleted_anyway.contains(&image) && !self.written_sets.contains(set.as_str()) {
                Risk::DueAnyway
            } else {
                Risk::Due
            };
            let first = self
                .conflicts
                .entry((set, rule))
                .or_insert((risk, image.clone()));
            if risk > first.0 {
                *first = (risk, image);
            }
        }
        if needs_signature && run.leaves_platform {
            self.unsigning.extend(
                run.deleted
                    .into_iter()
                    .map(|reference| (name.clone(), reference)),
            );
        }
        Ok(())
    }

    /// Adds the deletions of the next retention run to the plan. If `rules_change` is false, omits deletions that would
    /// also happen without the change.
    pub(super) fn forecast(
        &self,
        name: &RepositoryName,
        rules_change: bool,
        planner: &mut Planner,
    ) -> Result<()> {
        let [view, after] = self.states;
        let target = |tag: Option<&Tag>, digest| {
            tag.map_or_else(|| format!("{name}@{digest}"), |tag| format!("{name}:{tag}"))
        };
        let mut anyway = BTreeSet::new();
        if !rules_change {
            retention::each_expired(view, name, self.now_ms, |tag, digest, _| {
                anyway.extend([target(tag, digest)])
            })?;
        }
        retention::each_expired(after, name, self.now_ms, |tag, digest, reason| {
            let target = target(tag, digest);
            if !anyway.contains(&target) {
                planner.effect(Action::Expire, target, reason);
            }
        })?;
        Ok(())
    }

    /// Reports the conflicts between image sets and retention rules, and returns the pulls that the next retention run
    /// may break.
    ///
    /// A new conflict is a warning. A conflict that existed before the change is usually only a note, because otherwise
    /// a set that is updated daily could never be applied with `--strict`. It is still a warning if the next run will
    /// delete an image, and the change either causes that deletion or writes the image set.
    pub(super) fn finish(
        self,
        policies: &Policies,
        caller: &Principal,
        planner: &mut Planner,
    ) -> Result<Pulls> {
        let [view, after] = self.states;
        for (conflict, (risk, image)) in &self.conflicts {
            let (set, rule) = (image_set(after, caller, &conflict.0), &conflict.1);
            let when = if *risk > Risk::Later {
                "whose next run deletes"
            } else {
                "which may delete"
            };
            let text = format!(
                "{set} yields to the administrator's retention rule {rule}, {when} {image}"
            );
            if *risk == Risk::Due || !self.known.contains(conflict) {
                planner.warn([text]);
            } else {
                planner.note([text]);
            }
        }
        if let Some((name, Reference::Tag(tag))) = policies.scan_database()
            && let Some(rule) = retention::expiring_rule(after, name, tag)?
            && retention::expiring_rule(view, name, tag)?.is_none()
        {
            planner.warn([format!(
                "the retention rule {rule} deletes {name}:{tag} once it is old, which is the scanner's database (scan.database)"
            )]);
        }
        let mut pulls = Pulls::without(after, self.unsigning)?;
        pulls.is_forecast = true;
        Ok(pulls)
    }
}
