//! Reads the YAML file and the `REGISTRY_*` variables of Docker's registry into one flat map with dotted keys.

use std::collections::BTreeMap;
use std::io::Read as _;
use std::path::Path;

use yaml_serde::Value;

use super::yaml::{LIMITS, variable, yaml};
use crate::{ConfigError, Source};

/// Settings that an empty environment variable may not clear. Docker Compose passes an unset variable as an empty
/// string, and that must not turn authentication off or change the storage directory.
const GUARDS: [&str; 3] = [
    "auth",
    "http.tls.clientcas",
    "storage.filesystem.rootdirectory",
];
/// The configuration sections of Docker's registry. Other `REGISTRY_*` variables, such as `REGISTRY_USER`, belong to
/// other programs and are ignored.
const SECTIONS: [&str; 16] = [
    "log",
    "loglevel",
    "storage",
    "auth",
    "middleware",
    "reporting",
    "http",
    "notifications",
    "redis",
    "health",
    "proxy",
    "compatibility",
    "validation",
    "policy",
    "catalog",
    "database",
];

#[derive(Clone)]
pub(super) struct Setting {
    pub(super) text: String,
    pub(super) source: Source,
}

impl Setting {
    /// Returns the setting's name for messages: either its key and file, or the name of its environment variable.
    pub(super) fn name(&self, key: &str) -> String {
        match &self.source {
            Source::File(path) => format!("{key} in {}", path.display()),
            source => source.to_string(),
        }
    }
}

#[derive(Default)]
pub(super) struct Settings(pub(super) BTreeMap<String, Setting>);

impl Settings {
    pub(super) fn read_file(&mut self, path: &Path) -> Result<(), ConfigError> {
        let mut bytes = Vec::new();
        let read = std::fs::File::open(path)
            .and_then(|file| file.take(LIMITS.bytes as u64 + 1).read_to_end(&mut bytes));
        let text =
            read.and_then(|_| input::text(&bytes))
                .map_err(|source| ConfigError::Unreadable {
                    path: path.to_owned(),
                    source,
                })?;
        self.parse(&text, &Source::File(path.to_owned()))
            .map_err(|message| ConfigError::Syntax {
                path: path.to_owned(),
                message,
            })
    }

    pub(super) fn parse(&mut self, text: &str, source: &Source) -> Result<(), String> {
        const EXPECTED: &str = "expected the YAML of Docker's registry (config.yml) as a single document; to use a \
             TOML file, pass it with --config";
        let document = yaml(text);
        let mut document = document.map_err(|reason| format!("{EXPECTED} ({reason})"))?;
        document.apply_merge().map_err(|error| error.to_string())?;
        if !document.is_mapping() {
            return Err(EXPECTED.to_owned());
        }
        self.flatten(String::new(), &document, source);
        Ok(())
    }

    fn flatten(&mut self, key: String, value: &Value, source: &Source) {
        let below = |part: &str| {
            format!("{key}.{}", part.to_lowercase())
                .trim_start_matches('.')
                .to_owned()
        };
        match value {
            Value::Mapping(entries) if !entries.is_empty() => entries
                .iter()
                .for_each(|(name, value)| self.flatten(below(&scalar(name)), value, source)),
            Value::Sequence(items) => items
                .iter()
                .enumerate()
                .for_each(|(index, item)| self.flatten(below(&index.to_string()), item, source)),
            value => drop(self.0.insert(
                key,
                Setting {
                    text: scalar(value),
                    source: source.clone(),
                },
            )),
        }
    }

    /// Applies one `REGISTRY_*` variable, and returns a warning for the operator if there is one. The caller must pass
    /// variables in alphabetical order, so that `REGISTRY_STORAGE` comes before its parameters.
    pub(super) fn read_variable(
        &mut self,
        name: &str,
        text: &str,
    ) -> Result<Option<String>, ConfigError> {
        let Some(key) = name.strip_prefix("REGISTRY_") else {
            return Ok(None);
        };
        let key = key.to_lowercase().replace('_', ".");
        // Kubernetes sets variables of this form for every service whose name starts with "registry-". They are not
        // settings.
        let is_foreign = ["_SERVICE_HOST", "_SERVICE_PORT", "_PORT_"]
            .iter()
            .any(|part| name.contains(part))
            || text.starts_with("tcp://")
            || text.starts_with("udp://");
        if is_login(&key, text) {
            return Ok(Some(format!(
                "{name} is ignored because it looks like a client's login, not a server setting; \
                 it does not turn authentication on"
            )));
        } else if (is_foreign && key != "auth")
            || !SECTIONS.contains(&key.split('.').next().unwrap_or_default())
        {
            return Ok(None);
        }
        let source = Source::Environment(name.to_owned());
        let mut replaced = self.take_all(&format!("{key}."));
        replaced.extend(self.0.remove_entry(&key));
        let guard = replaced.iter().find(|(key, old)| {
            !old.text.is_empty() && GUARDS.iter().any(|guard| key.starts_with(guard))
        });
        let guard = guard.map(|(key, old)| old.name(key));
        if let Some(guard) = guard.as_ref().filter(|_| is_blank(text)) {
            let remedy = if key == "auth" {
                ", or set REGISTRY_AUTH=none to turn authentication off"
            } else {
                ""
            };
            return Err(ConfigError::Override {
                origin: name.to_owned(),
                message: format!(
                    "this variable is empty, and would clear {guard}; unset the variable{remedy}"
                ),
            });
        }
        // Never parse a secret as a YAML mapping or list, because a password may look like one by chance.
        let is_secret = ["password", "key", "secret"]
            .iter()
            .any(|end| key.ends_with(end));
        match yaml(text) {
            Ok(value @ (Value::Mapping(_) | Value::Sequence(_)))
                if !is_secret && !text.trim_end().ends_with(':') =>
            {
                self.flatten(key, &value, &source)
            }
            _ => drop(self.0.insert(
                key,
                Setting {
                    text: variable(text, is_secret),
                    source,
                },
            )),
        }
        let opens = name == "REGISTRY_AUTH" && self.chooses("auth", "none");
        Ok(guard.filter(|_| opens).map(|guard| {
            format!("{name} turns off the authentication that is configured by {guard}")
        }))
    }

    pub(super) fn take_all(&mut self, prefix: &str) -> Vec<(String, Setting)> {
        self.0
            .extract_if(.., |key, _| key.starts_with(prefix))
            .collect()
    }

    /// Returns true if the storage driver or authentication scheme `name` is selected, either directly or by setting
    /// one of its parameters.
    pub(super) fn chooses(&self, section: &str, name: &str) -> bool {
        let (key, prefix) = (format!("{section}.{name}"), format!("{section}.{name}."));
        self.0
            .get(section)
            .is_some_and(|chosen| chosen.text.trim().eq_ignore_ascii_case(name))
            || self
                .0
                .keys()
                .any(|other| *other == key || other.starts_with(&prefix))
    }
}

/// Returns true if a `REGISTRY_AUTH*` variable seems to hold a client's credentials, since Podman and CI jobs use the
/// same names. Plain words (perhaps a misspelt scheme) and mappings of settings do not count as credentials.
fn is_login(key: &str, text: &str) -> bool {
    match key {
        "auth" => {
            let is_words = text
                .trim()
                .chars()
                .all(|c| c.is_ascii_lowercase() || "-_ ".contains(c));
            let is_settings = matches!(yaml(text), Ok(Value::Mapping(entries)) if !entries.contains_key("auths") && !entries.contains_key("username"));
            text.len() > 16
                && !is_words
                && !is_settings
                && !text.contains("htpasswd")
                && !text.contains("token")
        }
        "auth.token" => !text.contains("realm"),
        key => matches!(
            key,
            "auth.file" | "auth.user" | "auth.username" | "auth.password"
        ),
    }
}

fn is_blank(text: &str) -> bool {
    yaml(text).is_ok_and(|value| match value {
        Value::Null => true,
        Value::String(text) => text.trim().is_empty(),
        Value::Sequence(items) => items.is_empty(),
        Value::Mapping(entries) => entries.is_empty(),
        _ => false,
    })
}

fn scalar(value: &Value) -> String {
    match value {
        Value::Bool(flag) => flag.to_string(),
        Value::Number(number) => number.to_string(),
        Value::String(text) => text.clone(),
        _ => String::new(),
    }
}
