//! Shows the settings, and the nodes that differ, without secrets.

use std::collections::{BTreeMap, BTreeSet};

use metadata::ids::NodeId;
use metadata::view::MetadataView;
use oci::{Algorithm, Digest};
use proto::admin::{DifferingSetting, Findings, ListedSetting, SettingList};

use super::Settings;
use super::keys::{self, HIDDEN, Values, part, setting_of};
use super::rule::{State, settings_in};
use crate::{Admin, Principal, Result};

pub(super) fn shown(key: &str, value: &str) -> String {
    match value.parse() {
        _ if value.is_empty() => String::new(),
        _ if keys::is_secret(key) => HIDDEN.to_owned(),
        _ if keys::is_file(key) => {
            let digest = Digest::of(Algorithm::Sha256, value.as_bytes()).to_string();
            format!("(a file, {digest:.19})")
        }
        Ok(ms) if key.ends_with("_ms") => input::show_duration(ms),
        _ => input::without_password(value).into_owned(),
    }
}

pub(super) fn names(nodes: &[NodeId]) -> String {
    Vec::from_iter(nodes.iter().map(|node| format!("node {node}"))).join(" and ")
}

fn origin(state: &State, key: &str) -> &'static str {
    let setting = setting_of(key);
    let shared = part(&state.shared, setting);
    let is_given = || (state.givers(setting).iter()).any(|(_, given)| *given == shared);
    match shared.contains_key(key) {
        true if is_given() => "files",
        true => "kept",
        false if shared.is_empty() && state.commanded.contains_key(key) => "command",
        false => "default",
    }
}

impl Settings {
    /// Returns the values that a node inherits, with the defaults.
    pub(super) fn inherited(&self, state: &State) -> Values {
        let mut values = self.defaults.clone();
        values.extend(self.normalized(state.active(&Values::new())));
        values
    }

    /// Returns the holders whose configuration gives the key another value than `inherited`.
    fn differing(&self, state: &State, key: &str, inherited: &Values) -> Vec<(NodeId, String)> {
        let givers = state.givers(setting_of(key)).into_iter();
        let differing = givers.filter_map(|(node, given)| {
            let value = given.get(key).or(self.defaults.get(key));
            let value = value.filter(|_| value != inherited.get(key))?;
            Some((node, value.clone()))
        });
        differing.collect()
    }

    /// Returns each setting on which holders differ from the cluster's value, with those holders.
    fn differences(&self, view: &dyn MetadataView) -> Result<BTreeMap<String, Vec<NodeId>>> {
        let (_, state) = self.read(view)?;
        let (inherited, mut found) = (self.inherited(&state), BTreeMap::new());
        for setting in settings_in(state.reports.values().map(|report| &report.values)) {
            let keys = part(&self.defaults, &setting).into_keys();
            let differing = keys.flat_map(|key| self.differing(&state, &key, &inherited));
            let nodes = BTreeSet::from_iter(differing.map(|(node, _)| node));
            found.extend((!nodes.is_empty()).then(|| (setting, Vec::from_iter(nodes))));
        }
        Ok(found)
    }

    /// Adds a warning for each setting on which the holders differ, and a problem for each that this node cannot use.
    pub(crate) fn note_findings(
        &self,
        view: &dyn MetadataView,
        findings: &mut Findings,
    ) -> Result<()> {
        let own = self.log.node_id();
        if self.node.ignores_stored {
            findings.warnings.push(format!(
                "node {own} ignores the cluster's settings; remove cluster.ignore_stored_settings from its configuration"
            ));
            return Ok(());
        }
        for (setting, cause) in &*self.refused.get() {
            // An edge or a witness may lack the holders' credential helper, and works without the mirror.
            let lines = if setting == "mirror" && !self.node.reports {
                &mut findings.warnings
            } else {
                &mut findings.problems
            };
            lines.push(format!(
                "node {own} cannot use the cluster's setting {setting}, and keeps its earlier value: {cause}"
            ));
        }
        for (setting, nodes) in self.differences(view)? {
            let advice = match keys::command_of(&setting) {
                _ if !keys::is_leaders(&setting) => "so the nodes behave differently".to_owned(),
                Some(_) => format!(
                    "so it is not used; if it is right, run `clusterctl config unset {setting}` to share it"
                ),
                None => {
                    "so it is not used; if it is right, set it with `clusterctl config set` too"
                        .to_owned()
                }
            };
            findings.cluster_warnings.push(format!(
                    "{setting} in the configuration of {} differs from the cluster's value in `clusterctl config list`, {advice}",
                    names(&nodes)
                ));
        }
        Ok(())
    }
}

impl Admin {
    /// Counts the settings in which this node's configuration differs from the cluster's value.
    pub fn count_differing_settings(&self) -> Result<usize> {
        let (settings, own) = (self.settings()?, self.log.node_id());
        let found = self.look(|view| settings.differences(view))?;
        Ok(found.values().filter(|nodes| nodes.contains(&own)).count())
    }

    /// Returns every cluster key with its value, the value's origin, and the holders that differ.
    #[crate::boxed]
    pub async fn list_settings(&self, principal: &Principal) -> Result<SettingList> {
        principal.authorize_reading()?;
        let settings = self.settings()?;
        let (_, state) = self.read_unchecked(|view| settings.read(view)).await?;
        let inherited = settings.inherited(&state);
        let listed = inherited.iter().map(|(key, value)| {
            let differing = settings.differing(&state, key, &inherited).into_iter();
            let differing = differing.map(|(node, value)| DifferingSetting {
                node: node.0,
                value: shown(key, &value),
            });
            ListedSetting {
                key: key.clone(),
                value: shown(key, value),
                origin: origin(&state, key).to_owned(),
                differing: differing.collect(),
                needs_operator: keys::needs_operator(key),
                command: keys::command_of(key).unwrap_or_default().to_owned(),
            }
        });
        Ok(SettingList {
            settings: listed.collect(),
        })
    }
}
