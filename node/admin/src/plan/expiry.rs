//! What retention will do after a change of rules or image sets.

use std::collections::{BTreeMap, BTreeSet};

use metadata::view::MetadataView;
use oci::{Reference, RepositoryName, Tag};
use policy::{Policies, Rules, retention};

use super::{Action, Planner, Pulls, image};
use crate::Result;

/// An owner's set, and the administrator's rule that overrides it.
type Conflict = (String, String);

/// Collects over all repositories of a change, because a set may move from one to another.
pub(super) struct Expiry<'a> {
    states: [&'a dyn MetadataView; 2],
    now_ms: u64,
    /// The conflicts that exist before the change.
    known: BTreeSet<Conflict>,
    /// Those after it, each with an image at risk, and whether the next run deletes that.
    conflicts: BTreeMap<Conflict, (bool, String)>,
    /// What the next run deletes where that may unsign a platform.
    unsigning: Vec<(RepositoryName, Reference)>,
}

impl<'a> Expiry<'a> {
    pub(super) fn new(states: [&'a dyn MetadataView; 2], now_ms: u64) -> Expiry<'a> {
        Expiry {
            states,
            now_ms,
            known: BTreeSet::new(),
            conflicts: BTreeMap::new(),
            unsigning: Vec::new(),
        }
    }

    /// Plans the next run only where a set yields to it, or a signature is required.
    pub(super) fn add(&mut self, name: &RepositoryName) -> Result<()> {
        let [view, after] = self.states;
        let known = retention::overruled(view, name)?.into_iter();
        self.known.extend(known.map(|((set, _), rule)| (set, rule)));
        let exposed = retention::overruled(after, name)?;
        let needs_signature = Rules::load(after, name)?.require_signature();
        if exposed.is_empty() && !needs_signature {
            return Ok(());
        }
        let run = retention::next_run(after, name, self.now_ms)?;
        let deleted = run.deleted.iter().filter(|_| !exposed.is_empty());
        let deleted = BTreeSet::from_iter(deleted.map(|reference| image(name, reference)));
        for ((set, image), rule) in exposed {
            let is_due = deleted.contains(&image);
            let first = self
                .conflicts
                .entry((set, rule))
                .or_insert((is_due, image.clone()));
            if is_due && !first.0 {
                *first = (is_due, image);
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

    /// Lists what the next run deletes. Unless the rules change, that is only what it would not have deleted anyway.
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

    /// A known conflict is only a note until it takes an image, or a set that changes daily could never be strict.
    /// Returns the pulls to check as after the next run.
    pub(super) fn finish(self, policies: &Policies, planner: &mut Planner) -> Result<Pulls> {
        let [view, after] = self.states;
        for (conflict, (is_due, image)) in &self.conflicts {
            let (set, rule) = conflict;
            let when = if *is_due {
                "whose next run deletes"
            } else {
                "which may delete"
            };
            let text = format!(
                "the image set {set} yields to the administrator's retention rule {rule}, {when} {image}"
            );
            if *is_due || !self.known.contains(conflict) {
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
