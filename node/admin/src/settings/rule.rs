//! Decides which value of a cluster key is active. This module does no I/O.
//!
//! Later layers override earlier ones: the default, the value from a command, the shared value on which the holders'
//! configurations last agreed, and the node's own configuration.

use std::collections::{BTreeMap, BTreeSet};

use metadata::ids::NodeId;

use super::keys::{self, Values, part, replace, setting_of};

/// The settings that one holder's configuration is enough to turn on, each with the key that does so.
const OFFERED: [(&str, &str); 2] = [
    ("backup", "backup.to"),
    ("notifications", "notifications.endpoints"),
];

/// The cluster keys that one holder's configuration gives.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct Report {
    pub(super) values: Values,
    pub(super) disk_id: String,
    /// True if the configuration describes the whole cluster, so that what it omits is not wanted.
    pub(super) is_complete: bool,
}

/// Everything that the cluster stores about its settings.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct State {
    pub(super) commanded: Values,
    pub(super) shared: Values,
    /// The shared settings that stay when no holder gives them.
    pub(super) kept: BTreeSet<String>,
    pub(super) reports: BTreeMap<NodeId, Report>,
    /// The holders that were members when the cluster began to store settings, and have not reported yet. Until they
    /// have, the shared values are derived afresh from the reports so far.
    pub(super) awaited: BTreeSet<NodeId>,
}

/// Returns the names of the settings that have a key in any of the layers.
pub(super) fn settings_in<'a>(layers: impl IntoIterator<Item = &'a Values>) -> BTreeSet<String> {
    let keys = layers.into_iter().flat_map(Values::keys);
    keys.map(|key| setting_of(key).to_owned()).collect()
}

/// Ranks the values of a key of `gc` or `retention`. The highest deletes least.
pub(super) fn caution(key: &str, value: &str) -> i128 {
    let number = value.parse::<i128>().unwrap_or_default();
    match key {
        "gc.enabled" | "gc.referrers" => (value == "false").into(),
        "gc.step_budget" => -number,
        "retention.interval_ms" if number == 0 => i128::MAX,
        _ => number,
    }
}

/// Returns true if two values of a setting differ in nothing but the contents of their files.
fn is_rotation(old: &Values, new: &Values) -> bool {
    let is_same = |((key, old), new): ((&String, &String), &String)| {
        old == new || (keys::is_file(key) && !old.is_empty() && !new.is_empty())
    };
    old != new && old.keys().eq(new.keys()) && old.iter().zip(new.values()).all(is_same)
}

impl State {
    /// Returns the active values of a node whose configuration gives `own`. Defaults are left out.
    pub(super) fn active(&self, own: &Values) -> Values {
        let mut own = own.clone();
        own.retain(|key, _| !keys::is_leaders(key));
        let mut values = self.commanded.clone();
        for layer in [&self.shared, &own] {
            for setting in settings_in([layer]) {
                replace(&mut values, &setting, part(layer, &setting));
            }
        }
        // A newer release may have stored keys that this one does not know.
        values.retain(|key, _| keys::is_cluster_key(key));
        values
    }

    /// Takes in the current holders and one holder's report, and derives the shared values. A node that `is_joining`
    /// inherits, even if it arrives before the initial holders have reported.
    pub(super) fn update(
        &mut self,
        holders: &BTreeSet<NodeId>,
        mut own: Option<(NodeId, Report)>,
        is_joining: bool,
        defaults: &Values,
    ) {
        let is_beginning = !self.awaited.is_empty();
        let node = own.as_ref().map(|(node, _)| *node);
        let is_initial = node.is_some_and(|node| {
            self.reports.contains_key(&node) || (self.awaited.contains(&node) && !is_joining)
        });
        self.awaited
            .retain(|one| holders.contains(one) && Some(*one) != node);
        self.reports.retain(|one, _| holders.contains(one));
        if is_beginning {
            self.reports.extend(own.take_if(|_| is_initial));
            self.begin(defaults);
            self.derive();
        }
        if let Some((node, report)) = own.filter(|_| self.awaited.is_empty()) {
            self.report(node, report);
        }
        self.derive();
    }

    /// Gives a setting the value from a command. That ends a shared value which no running holder gives.
    pub(super) fn command(&mut self, setting: &str, value: Values, running: &BTreeSet<NodeId>) {
        replace(&mut self.commanded, setting, value);
        let shared = part(&self.shared, setting);
        let givers = self.givers(setting);
        if !(givers.iter()).any(|(node, given)| running.contains(node) && *given == shared) {
            self.share(setting, Values::new(), false);
        }
        self.derive();
    }

    /// Returns the holders whose configuration gives the setting, lowest ID first, each with its value.
    pub(super) fn givers(&self, setting: &str) -> Vec<(NodeId, Values)> {
        let all = self.reports.iter();
        let given = all.map(|(node, report)| (*node, part(&report.values, setting)));
        given.filter(|(_, value)| !value.is_empty()).collect()
    }

    fn share(&mut self, setting: &str, value: Values, is_kept: bool) {
        self.kept.remove(setting);
        (self.kept).extend((is_kept && !value.is_empty()).then(|| setting.to_owned()));
        replace(&mut self.shared, setting, value);
    }

    fn may_keep(&self) -> bool {
        !self.reports.values().any(|report| report.is_complete)
    }

    fn report(&mut self, node: NodeId, report: Report) {
        let old = self.reports.insert(node, report.clone());
        let old = old.filter(|old| old.disk_id == report.disk_id);
        for setting in settings_in([&self.shared]) {
            let (shared, new) = (part(&self.shared, &setting), part(&report.values, &setting));
            match &old {
                None if new.is_empty() => self.share(&setting, shared, !report.is_complete),
                // The holders that inherit follow a rotated secret once all that have the file have seen it.
                Some(old)
                    if is_rotation(&part(&old.values, &setting), &new)
                        && is_rotation(&shared, &new)
                        && self.givers(&setting).iter().all(|(_, one)| *one == new) =>
                {
                    replace(&mut self.shared, &setting, new);
                }
                _ => {}
            }
        }
    }

    /// Forgets the provisional shared values, and shares the values of `gc` and `retention` that delete least, because
    /// the initial holders may disagree.
    fn begin(&mut self, defaults: &Values) {
        let given = settings_in(self.reports.values().map(|report| &report.values));
        for key in &given {
            let fallback = self.commanded.get(key).or(defaults.get(key));
            let values = self.reports.values();
            let values = values.filter_map(|report| report.values.get(key).or(fallback));
            let safest = values.max_by_key(|value| caution(key, value));
            // Lists of rules have no order, so they apply only if all holders agree.
            let is_ranked = keys::is_leaders(key) && key != "gc.untagged";
            let safest = safest.filter(|_| is_ranked && safest != fallback);
            let value = Values::from_iter(safest.map(|value| (key.clone(), value.clone())));
            self.share(key, value, self.may_keep());
        }
    }

    fn derive(&mut self) {
        let reported = self.reports.values().map(|report| &report.values);
        let is_known = !self.reports.is_empty();
        for setting in settings_in(reported.chain([&self.shared])) {
            let given = Vec::from_iter(self.givers(&setting).into_iter().map(|(_, value)| value));
            let is_on = |value: &Values| {
                let switch = OFFERED.iter().find(|(name, _)| *name == setting);
                let switch = switch.and_then(|(_, key)| value.get(*key));
                switch.is_some_and(|text| !text.is_empty())
            };
            let is_agreed = is_known
                && given.len() == self.reports.len()
                && given.iter().all(|value| *value == given[0]);
            if is_agreed {
                self.share(&setting, given[0].clone(), false);
            } else if let Some(offered) = given.iter().find(|value| is_on(value))
                && !is_on(&part(&self.shared, &setting))
            {
                self.share(&setting, offered.clone(), self.may_keep());
            } else if is_known && given.is_empty() && !self.kept.contains(&setting) {
                self.share(&setting, Values::new(), false);
            }
        }
    }
}
