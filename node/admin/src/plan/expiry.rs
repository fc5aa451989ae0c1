//! Predicts what retention will delete after a change to rules or image sets.

use std::collections::BTreeSet;

use metadata::view::MetadataView;
use oci::{Reference, RepositoryName, Tag};
use policy::{Policies, Rules, retention};

use super::{Action, Planner, Pulls};
use crate::Result;

/// Collects the effects of a change on retention, in all affected repositories.
pub(super) struct Expiry<'a> {
    states: [&'a dyn MetadataView; 2],
    now_ms: u64,
    /// The tags and manifests that the next retention run will delete. They are only collected for repositories where
    /// the run may delete a signed index but keep one of its platform manifests.
    unsigning: Vec<(RepositoryName, Reference)>,
    /// True if the next run would not delete all of `unsigning` without the change.
    adds_deletions: bool,
}

impl<'a> Expiry<'a> {
    pub(super) fn new(states: [&'a dyn MetadataView; 2], now_ms: u64) -> Expiry<'a> {
        Expiry {
            states,
            now_ms,
            unsigning: Vec::new(),
            adds_deletions: false,
        }
    }

    /// Simulates the next retention run in a repository that requires signatures, where it could break pulls.
    pub(super) fn add(&mut self, name: &RepositoryName) -> Result<()> {
        let after = self.states[1];
        if !Rules::load(after, name)?.require_signature() {
            return Ok(());
        }
        let run = retention::next_run(after, name, self.now_ms)?;
        if run.leaves_platform {
            let anyway = retention::next_run(self.states[0], name, self.now_ms)?.deleted;
            let anyway = BTreeSet::from_iter(anyway.iter().map(Reference::to_string));
            self.adds_deletions |= run
                .deleted
                .iter()
                .any(|one| !anyway.contains(&one.to_string()));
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

    /// Warns if retention will delete the scanner's database, and returns the pulls that the next run may break.
    pub(super) fn finish(self, policies: &Policies, planner: &mut Planner) -> Result<Pulls> {
        let [view, after] = self.states;
        if let Some((name, Reference::Tag(tag))) = &policies.scan_database()
            && let Some(rule) = retention::expiring_rule(after, name, tag)?
            && retention::expiring_rule(view, name, tag)?.is_none()
        {
            planner.harm([format!(
                "the retention rule {rule} deletes {name}:{tag} once it is old, which is the scanner's database (scan.database)"
            )]);
        }
        let mut pulls = Pulls::without(after, self.unsigning)?;
        pulls.is_forecast = true;
        pulls.happens_anyway = !self.adds_deletions;
        Ok(pulls)
    }
}
