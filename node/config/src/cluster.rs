//! Converts between a node's configuration and the values of the cluster keys.

use admin::settings::{Participant, Schema, Values, keys};
use metadata::resource::Invalid;
use serde::Deserialize as _;
use toml::{Table, Value};

use super::{BlobDuty, Config, ConfigError, RawConfig, load, shared};

fn refused(key: &str, cause: impl ToString) -> ConfigError {
    ConfigError::Override {
        origin: key.to_owned(),
        message: cause.to_string(),
    }
}

fn table_of(raw: &RawConfig) -> Table {
    // Serialising plain numbers, texts and lists cannot fail.
    Table::try_from(raw).unwrap_or_default()
}

/// Returns a key's value as a variable would give it. `table` is the serialised `raw`, in which secrets are hidden.
fn text_of(raw: &RawConfig, table: &Table, key: &str) -> String {
    let (section, name) = key.split_once('.').unwrap_or_default();
    let value = match key {
        "mirror.password" => Some(raw.mirror.password.0.clone().into()),
        "notifications.endpoints" => raw.notifications.revealed(),
        _ => table.get(section).and_then(|keys| keys.get(name)).cloned(),
    };
    match value {
        Some(Value::String(text)) if !text.trim_start().starts_with(['"', '\'']) => text,
        value => value.map(|value| value.to_string()).unwrap_or_default(),
    }
}

/// Returns a file's content with normalised line ends. Of a PEM file, it keeps only the certificates.
fn content_of(key: &str, bytes: &[u8]) -> Result<String, ConfigError> {
    if keys::is_secret(key) || key.ends_with("jwks_file") {
        let text = input::lossy_text(bytes).replace("\r\n", "\n");
        let text = Some(text.trim_end_matches(['\r', '\n'])).filter(|text| !text.is_empty());
        return (text.map(str::to_owned)).ok_or_else(|| refused(key, "the file is empty"));
    }
    let certificates = trust::pem::certificates(bytes);
    (certificates.and_then(|_| trust::pem::only_certificates(bytes)))
        .map_err(|error| refused(key, error))
}

impl Config {
    /// Returns the cluster keys that this node's configuration gives. It reads their files, with blocking I/O.
    pub fn own_values(&self) -> Result<Values, ConfigError> {
        let (table, mut values) = (table_of(&self.raw), Values::new());
        for key in keys::cluster_keys().filter(|key| self.is_set(key)) {
            let mut text = text_of(&self.raw, &table, &key);
            if keys::is_file(&key) && !text.is_empty() {
                let bytes =
                    trust::pem::read(text.as_ref()).map_err(|error| refused(&key, error))?;
                text = content_of(&key, &bytes)?;
            }
            values.insert(key, text);
        }
        Ok(values)
    }

    /// Returns this configuration with other values for the cluster keys. Those that `values` lacks have their defaults.
    pub fn with_values(&self, values: &Values) -> Result<Config, ConfigError> {
        let (mut table, mut config) = (table_of(&self.raw), self.clone());
        let mut contents = access::FileContents::default();
        for key in keys::cluster_keys() {
            let (section, name) = key.split_once('.').unwrap_or_default();
            if let Some(Value::Table(keys)) = table.get_mut(section) {
                keys.remove(name);
            }
            config.given_keys.remove(&key);
            match values.get(&key) {
                None => continue,
                // The key takes the place of the path, so that an error names it.
                Some(content) if keys::is_file(&key) && !content.is_empty() => {
                    shared::set(&mut table, section, name, key.as_str());
                    contents.0.insert(key.clone().into(), content.clone());
                }
                Some(text) if text.is_empty() && key == "notifications.endpoints" => {}
                Some(text) => load::set(&mut table, &key, text, &key)?,
            }
            config.given_keys.insert(key);
        }
        let mut raw = RawConfig {
            // The table has lost this section's secrets.
            bucket: self.raw.bucket.clone(),
            ..RawConfig::deserialize(Value::Table(table))
                .map_err(|error| refused("settings", error))?
        };
        // Retention is off during a restore. A node that ignores the stored settings deletes nothing, because one of them
        // may forbid it.
        let is_blind = self.raw.cluster.ignore_stored_settings;
        raw.gc.enabled &= !is_blind;
        raw.registry.deletes_enabled &= !is_blind;
        if is_blind || self.is_secluded {
            raw.retention.interval_ms = 0;
        }
        let mut config = config.with_raw(raw)?;
        config.access.contents = contents;
        config.note_chosen_claim();
        config.plain_ldap_warning()?;
        Ok(config)
    }

    /// Returns how this node takes part in the cluster's settings. `disk_id` identifies its data directory.
    pub fn participant(&self, disk_id: String) -> Participant {
        let cluster = &self.raw.cluster;
        let is_alone = !cluster.waits_to_be_added() && cluster.members.len() <= 1;
        let ignores_stored = cluster.ignore_stored_settings;
        Participant {
            disk_id,
            reports: self.raw.node.blobs == BlobDuty::Hold && !ignores_stored && !self.is_secluded,
            // A single node that keeps its metadata in a bucket may start with an empty disk, which is not a join.
            is_complete: self.is_pod() || (is_alone && !cluster.enroll && self.raw.bucket.metadata),
            enrolls: cluster.enroll && cluster.waits_to_be_added(),
            is_alone,
            ignores_stored,
        }
    }
}

impl Schema for Config {
    fn defaults(&self) -> Values {
        let raw = RawConfig::default();
        let table = table_of(&raw);
        let default = |key: String| (key.clone(), text_of(&raw, &table, &key));
        keys::cluster_keys().map(default).collect()
    }

    fn normalize(&self, key: &str, text: &str) -> Result<String, Invalid> {
        let normalized = || {
            if keys::is_file(key) {
                return content_of(key, text.as_bytes());
            }
            let mut table = Table::new();
            load::set(&mut table, key, text.trim(), key)?;
            let raw =
                RawConfig::deserialize(Value::Table(table)).map_err(|error| refused(key, error))?;
            Ok(text_of(&raw, &table_of(&raw), key))
        };
        normalized().map_err(|error| invalid(&error))
    }

    fn check(&self, values: &Values) -> Result<(), Invalid> {
        let config = self.with_values(values).map_err(|error| invalid(&error))?;
        config
            .access
            .check_shared_files()
            .map_err(|error| invalid(&error))
    }
}

/// Keeps the first line of an error, because TOML's parser repeats the key on a second one.
fn invalid(error: &dyn std::error::Error) -> Invalid {
    Invalid(
        error
            .to_string()
            .lines()
            .next()
            .unwrap_or_default()
            .to_owned(),
    )
}

#[cfg(test)]
mod tests;
