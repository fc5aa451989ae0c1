//! Reads and writes the settings as resources. Secrets go into the vault.

use std::collections::BTreeMap;

use access::vault::Vault;
use metadata::command::{ChangeResources, Command};
use metadata::feature_level::SETTINGS_LEVEL;
use metadata::ids::{LogIndex, NodeId};
use metadata::resource::{self, ABSENT, Invalid, Kind, SINGLETON};
use metadata::view::{MetadataView, ViewError};
use proto::resource::{NodeSettings, Setting, SettingsProgress};

use super::keys::{self, HIDDEN, Values};
use super::rule::{Report, State};
use crate::Result;
use crate::change::Proposal;

/// The name prefix of the settings' secrets in the vault.
pub(crate) const SECRETS: &str = "setting/";
/// The value of a secret that this node cannot decrypt. No configuration can give it.
pub(super) const UNREADABLE: &str = "\0";
/// A report may hold four files of the largest size.
const MAX_BYTES: usize = 5 << 20;

metadata::plain_kind! {
    /// The value of a cluster key that a command has set.
    pub Commanded(Setting) = "setting",
    const FEATURE_LEVEL: u32 = SETTINGS_LEVEL;
    const MAX_BYTES: usize = MAX_BYTES;
    fn summary(setting: &Setting) -> String {
        summary(setting)
    }
}

metadata::plain_kind! {
    /// The value of a cluster key that the holders' configurations have given.
    pub Shared(Setting) = "shared-setting",
    const FEATURE_LEVEL: u32 = SETTINGS_LEVEL;
    const MAX_BYTES: usize = MAX_BYTES;
    fn summary(setting: &Setting) -> String {
        summary(setting)
    }
}

metadata::plain_kind! {
    Reports(NodeSettings) = "node-settings",
    const FEATURE_LEVEL: u32 = SETTINGS_LEVEL;
    const MAX_BYTES: usize = MAX_BYTES;
    const IS_BOOKKEEPING: bool = true;
}

metadata::plain_kind! {
    Progress(SettingsProgress) = "settings-progress",
    const FEATURE_LEVEL: u32 = SETTINGS_LEVEL;
    const IS_BOOKKEEPING: bool = true;
}

fn summary(setting: &Setting) -> String {
    let line = setting.value.lines().next().unwrap_or_default();
    format!("{:.200}", input::without_password(line))
}

/// Returns the log index of the last change of any setting, or [`ABSENT`] if the cluster stores none yet.
pub(super) fn revision(view: &dyn MetadataView) -> std::result::Result<LogIndex, ViewError> {
    Ok(resource::get::<Progress>(view, SINGLETON)?.map_or(ABSENT, |stored| stored.revision))
}

/// The settings as one view of the replicated state has them.
pub(super) struct Stored {
    pub(super) state: State,
    pub(super) revision: LogIndex,
    secrets: BTreeMap<String, Option<Vec<u8>>>,
}

fn is_hidden(key: &str, value: &str) -> bool {
    keys::is_secret(key) && !value.is_empty()
}

/// Returns the value as a resource holds it.
fn public(key: &str, value: &str) -> String {
    if is_hidden(key, value) { HIDDEN } else { value }.to_owned()
}

fn place_of(node: NodeId) -> String {
    format!("node/{node}/")
}

fn read_layer<K: Kind<Body = Setting>>(view: &dyn MetadataView) -> Result<Values> {
    let all = resource::list::<K>(view, "", None, usize::MAX)?.into_iter();
    Ok(all.map(|one| (one.name, one.body.value)).collect())
}

fn write_layer<K: Kind<Body = Setting>>(old: &Values, new: &Values) -> Result<Vec<Command>> {
    let gone = old.keys().filter(|key| !new.contains_key(*key));
    let mut commands = Vec::from_iter(gone.map(|key| resource::delete::<K>(key, None)));
    for (key, value) in new.iter().filter(|(key, new)| old.get(*key) != Some(new)) {
        let value = public(key, value);
        commands.push(resource::put::<K>(key, Setting { value }, None)?);
    }
    Ok(commands)
}

impl Stored {
    pub(super) fn read(view: &dyn MetadataView, vault: &Vault) -> Result<Stored> {
        let secrets = vault.list(view, SECRETS)?;
        let reveal = |place: &str, mut values: Values| {
            for (key, value) in values
                .iter_mut()
                .filter(|(key, value)| is_hidden(key, value))
            {
                let secret = secrets.get(&format!("{SECRETS}{place}{key}")).cloned();
                let text = secret.flatten().and_then(|one| String::from_utf8(one).ok());
                *value = text.unwrap_or_else(|| UNREADABLE.to_owned());
            }
            values
        };
        let reports = resource::list::<Reports>(view, "", None, usize::MAX)?.into_iter();
        let reports = reports.filter_map(|stored| {
            let (node, body) = (NodeId(stored.name.parse().ok()?), stored.body);
            let report = Report {
                values: reveal(&place_of(node), body.values.into_iter().collect()),
                disk_id: body.disk_id,
                is_complete: body.is_complete,
            };
            Some((node, report))
        });
        let progress = resource::get::<Progress>(view, SINGLETON)?;
        let progress = progress.map(|stored| stored.body).unwrap_or_default();
        let state = State {
            commanded: reveal("", read_layer::<Commanded>(view)?),
            shared: reveal("shared/", read_layer::<Shared>(view)?),
            kept: progress.kept.into_iter().collect(),
            reports: reports.collect(),
            awaited: progress.awaited_nodes.into_iter().map(NodeId).collect(),
        };
        Ok(Stored {
            state,
            revision: revision(view)?,
            secrets,
        })
    }

    pub(super) fn has_unreadable_secret(&self) -> bool {
        self.secrets.values().any(Option::is_none)
    }

    /// Returns the one log entry that replaces the stored state with `new`. The entry is rejected if any setting has
    /// changed in the meantime.
    pub(super) fn write(&self, new: &State, vault: &Vault) -> Result<ChangeResources> {
        let old = &self.state;
        let mut commands = write_layer::<Commanded>(&old.commanded, &new.commanded)?;
        commands.extend(write_layer::<Shared>(&old.shared, &new.shared)?);
        let gone = (old.reports.keys()).filter(|node| !new.reports.contains_key(node));
        commands.extend(gone.map(|node| resource::delete::<Reports>(&node.to_string(), None)));
        for (node, report) in &new.reports {
            if old.reports.get(node) != Some(report) {
                let values = report.values.iter();
                let body = NodeSettings {
                    values: (values.map(|(key, value)| (key.clone(), public(key, value))))
                        .collect(),
                    disk_id: report.disk_id.clone(),
                    is_complete: report.is_complete,
                };
                commands.push(resource::put::<Reports>(&node.to_string(), body, None)?);
            }
        }
        commands.extend(self.write_secrets(new, vault)?);
        let progress = SettingsProgress {
            awaited_nodes: new.awaited.iter().map(|node| node.0).collect(),
            kept: new.kept.iter().cloned().collect(),
        };
        let expected = Some(self.revision);
        commands.push(resource::put::<Progress>(SINGLETON, progress, expected)?);
        Ok(Proposal::from(commands).merged().unwrap_or_default())
    }

    fn write_secrets(&self, new: &State, vault: &Vault) -> Result<Vec<Command>> {
        let reports = (new.reports.iter()).map(|(node, report)| (place_of(*node), &report.values));
        let layers = [
            (String::new(), &new.commanded),
            ("shared/".to_owned(), &new.shared),
        ];
        let (mut unused, mut commands) = (self.secrets.clone(), Vec::new());
        for (place, values) in reports.chain(layers) {
            for (key, value) in values.iter().filter(|(key, value)| is_hidden(key, value)) {
                let name = format!("{SECRETS}{place}{key}");
                match unused.remove(&name) {
                    Some(Some(stored)) if stored == value.as_bytes() => {}
                    Some(None) if value == UNREADABLE => {}
                    _ if value == UNREADABLE => return Err(unreadable(key).into()),
                    _ => commands.push(vault.put_command(&name, value.as_bytes(), None)?),
                }
            }
        }
        commands.extend(unused.keys().map(|name| Vault::delete_command(name)));
        Ok(commands)
    }
}

pub(super) fn unreadable(key: &str) -> Invalid {
    Invalid(format!(
        "{key}: the stored secret is encrypted with another cluster secret; give it again with `clusterctl config set` \
         or in the nodes' configuration, or unset it"
    ))
}
