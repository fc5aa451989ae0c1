//! Reading the layers: defaults, file, environment, flags.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use input::Limits;
use serde::Deserialize;
use toml::{Table, Value};

use super::distribution::{self, Translation};
use super::{Config, ConfigError, RawConfig, Secret};

/// The variables of `deploy/Dockerfile` that settings of Docker's registry replace.
const IMAGE_PRESETS: [(&str, &str); 2] =
    [("node.data_dir", "/data"), ("http.listen", "0.0.0.0:5000")];

/// Environment variables that start with this are configuration, e.g. `ARGOSY__RAFT__HEARTBEAT_MS`.
const PREFIX: &str = "ARGOSY__";

/// Keys that are gone, and what took their place.
const REPLACED: [(&str, &str); 1] = [(
    "linearizable_tags",
    "this setting was replaced by registry.read_level: write \"linearizable\" instead of true, \
     and \"local\" instead of false",
)];

/// Where a value came from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Source {
    /// The file.
    File(PathBuf),
    /// An environment variable.
    Environment(String),
    /// A flag.
    Flag(String),
    /// What Docker's registry does by default, or what follows from its other settings.
    Distribution,
}

impl std::fmt::Display for Source {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Source::File(path) => write!(f, "{}", path.display()),
            Source::Environment(name) => write!(f, "{name}"),
            Source::Flag(name) => write!(f, "--{name}"),
            Source::Distribution => write!(f, "as in Docker's registry"),
        }
    }
}

/// A checked configuration and where its values came from. What is in no layer is a default.
#[derive(Clone, Debug)]
pub struct Loaded {
    /// The configuration.
    pub config: Config,
    /// `section.key` to its source.
    pub sources: BTreeMap<String, Source>,
    /// About variables that look like settings and are ignored.
    pub warnings: Vec<String>,
    /// All layers but the defaults, as TOML.
    given: Secret,
}

/// Reads all layers. `environment` is every variable of the process; `flags` are `(flag name, section.key, value)`.
pub fn load(
    file: Option<&Path>,
    environment: impl IntoIterator<Item = (String, String)>,
    flags: &[(&str, &str, String)],
) -> Result<Loaded, ConfigError> {
    load_with_distribution(file, None, environment, flags)
}

/// [`load`] with a YAML file of Docker's registry below the other layers.
pub fn load_with_distribution(
    file: Option<&Path>,
    yaml_file: Option<&Path>,
    environment: impl IntoIterator<Item = (String, String)>,
    flags: &[(&str, &str, String)],
) -> Result<Loaded, ConfigError> {
    let mut table = Table::new();
    let mut sources = BTreeMap::new();
    if let Some(path) = file {
        table = read_file(path)?;
        for (section, keys) in &table {
            for key in keys.as_table().into_iter().flat_map(Table::keys) {
                sources.insert(format!("{section}.{key}"), Source::File(path.to_owned()));
            }
        }
    }
    let (mut variables, others): (Vec<_>, Vec<_>) = environment
        .into_iter()
        .partition(|(name, _)| name.starts_with(PREFIX));
    let warnings = others.iter().filter_map(|(name, _)| misspelled(name));
    variables.sort();
    for (name, value) in variables {
        let path = name[PREFIX.len()..].to_lowercase().replacen("__", ".", 1);
        set(&mut table, &path, &value, &name)?;
        sources.insert(path, Source::Environment(name));
    }
    for (name, path, value) in flags {
        set(&mut table, path, value, &format!("--{name}"))?;
        sources.insert((*path).to_owned(), Source::Flag((*name).to_owned()));
    }
    let mut translation = distribution::translate(yaml_file, &others)?;
    let warnings = warnings.chain(std::mem::take(&mut translation.warnings));
    let is_in_image = translation.is_in_image;
    underlay(&mut table, &mut sources, translation)?;
    let given = Secret(table.to_string());
    let raw =
        RawConfig::deserialize(Value::Table(table)).map_err(|error| ConfigError::Override {
            origin: "configuration".into(),
            message: explained(error.to_string()),
        })?;
    if !raw.node.pod_name.is_empty() && sources.contains_key("node.id") {
        return super::error::invalid("node", "pod_name", "cannot be set together with node.id");
    }
    if raw.cluster.enroll && raw.cluster.members.is_empty() && sources.contains_key("node.id") {
        return super::error::invalid(
            "node",
            "id",
            "the node ID is assigned by the cluster while cluster.enroll is true; remove this \
             setting",
        );
    }
    let config = complete(Config::try_from(raw)?, &sources, is_in_image)?;
    let exposed = config
        .warnings
        .iter()
        .cloned()
        .chain(config.secret_warning());
    let exposed = Vec::from_iter(exposed.map(|text| format!("this node {text}")));
    Ok(Loaded {
        warnings: warnings.chain(exposed).collect(),
        config,
        sources,
        given,
    })
}

/// Adds what depends on where the values came from, and checks the result.
fn complete(
    mut config: Config,
    sources: &BTreeMap<String, Source>,
    is_in_image: bool,
) -> Result<Config, ConfigError> {
    (config.given_keys, config.is_in_image) = (sources.keys().cloned().collect(), is_in_image);
    config.note_chosen_claim();
    // A node without the web UI may still inherit single sign-on, whose users then log in on other nodes.
    if config.access.sso.is_some() && !config.raw.ui.enabled {
        let message =
            "single sign-on needs ui.enabled = true, because its users log in through the web UI";
        return super::error::invalid("oidc", "issuer", message);
    }
    config.warnings = Vec::from_iter(config.plain_ldap_warning()?);
    config.secret_files = config.find_secret_files(sources);
    Ok(config)
}

/// Adds the translated settings that Argosy's own layers leave open. What its image presets counts as open.
fn underlay(
    table: &mut Table,
    sources: &mut BTreeMap<String, Source>,
    mut translation: Translation,
) -> Result<(), ConfigError> {
    let text = |table: &Table, path: &str| {
        let (section, key) = path.split_once('.')?;
        Some(table.get(section)?.get(key)?.as_str()?.to_owned())
    };
    if let Some((root, source)) = translation.root {
        let (own, beside) = (
            text(table, "node.data_dir").map_or(RawConfig::default().node.data_dir, PathBuf::from),
            root.join("argosy"),
        );
        // A node that has data stays with it.
        if beside.exists()
            || !own
                .read_dir()
                .is_ok_and(|mut entries| entries.next().is_some())
        {
            translation.values.push((
                "node.data_dir",
                beside.to_string_lossy().into_owned().into(),
                source,
            ));
        }
    }
    for (path, value, source) in translation.values {
        let is_preset = matches!(sources.get(path), Some(Source::Environment(_)))
            && IMAGE_PRESETS
                .iter()
                .any(|(key, preset)| *key == path && text(table, path).as_deref() == Some(preset));
        if !sources.contains_key(path) || (translation.is_in_image && is_preset) {
            set(table, path, &value.to_string(), &source.to_string())?;
            sources.insert(path.to_owned(), source);
        }
    }
    Ok(())
}

/// A warning if the name differs from a setting's only by underscores or case.
fn misspelled(name: &str) -> Option<String> {
    let letters = |name: &str| name.replace('_', "").to_uppercase();
    let given = Some(letters(name)).filter(|given| given.starts_with(&letters(PREFIX)))?;
    let sections = Table::try_from(RawConfig::default()).ok()?;
    let mut variables = sections.iter().flat_map(|(section, keys)| {
        let keys = keys.as_table().into_iter().flat_map(Table::keys);
        keys.map(move |key| format!("{PREFIX}{section}__{key}").to_uppercase())
    });
    let meant = variables.find(|variable| letters(variable) == given)?;
    Some(format!("{name} is ignored; did you mean {meant}?"))
}

/// What is wrong, and for a key that is gone what to write instead.
fn explained(mut message: String) -> String {
    for (key, hint) in REPLACED {
        if message.contains(&format!("unknown field `{key}`")) {
            message = format!("{}\n{hint}", message.trim_end());
        }
    }
    message
}

/// Reads the file twice: typed, so that a wrong key is reported with its line, and as a table to merge into.
fn read_file(path: &Path) -> Result<Table, ConfigError> {
    let text = std::fs::read(path).and_then(|bytes| input::text(&bytes));
    let text = &text.map_err(|source| ConfigError::Unreadable {
        path: path.to_owned(),
        source,
    })?;
    let syntax = |error: toml::de::Error| ConfigError::Syntax {
        path: path.to_owned(),
        message: explained(error.to_string()),
    };
    Limits::SMALL
        .check_toml(text)
        .map_err(|error| ConfigError::Syntax {
            path: path.to_owned(),
            message: error.to_string(),
        })?;
    toml::from_str::<RawConfig>(text).map_err(syntax)?;
    toml::from_str::<Table>(text).map_err(syntax)
}

/// Sets `section.key` and checks at once that the result still deserialises, so that the culprit is named.
pub(super) fn set(
    table: &mut Table,
    path: &str,
    text: &str,
    origin: &str,
) -> Result<(), ConfigError> {
    let refused = |message: String| ConfigError::Override {
        origin: origin.to_owned(),
        message,
    };
    let (section, key) = path
        .split_once('.')
        .ok_or_else(|| refused("expected ARGOSY__SECTION__KEY".into()))?;
    let entry = table
        .entry(section)
        .or_insert_with(|| Value::Table(Table::new()));
    let keys = entry
        .as_table_mut()
        .ok_or_else(|| refused(format!("{section} is not a section")))?;
    // A value is TOML when it reads as TOML (numbers, booleans, lists); anything else is a string.
    let typed = Some(format!("value = {text}"))
        .filter(|line| Limits::SMALL.check_toml(line).is_ok())
        .and_then(|line| toml::from_str::<Table>(&line).ok())
        .and_then(|mut parsed| parsed.remove("value"));
    let before = keys.clone();
    let mut failure = None;
    for candidate in typed.into_iter().chain([Value::String(text.to_owned())]) {
        keys.insert(key.to_owned(), candidate);
        let alone = Table::from_iter([(
            section.to_owned(),
            Value::Table(Table::from_iter([(key.to_owned(), keys[key].clone())])),
        )]);
        match RawConfig::deserialize(Value::Table(alone)) {
            Ok(_) => return Ok(()),
            Err(error) => failure = failure.or(Some(explained(error.to_string()))),
        }
    }
    *keys = before;
    Err(refused(failure.unwrap_or_default()))
}

impl Loaded {
    /// What is not a default, as a TOML file. It contains the secrets that the settings do.
    pub fn converted(&self) -> String {
        self.given.0.clone()
    }

    /// Every value and where it comes from, as TOML with comments.
    pub fn describe(&self) -> String {
        let mut text = String::new();
        // Serialising plain numbers, texts and lists cannot fail.
        let table = Table::try_from(&self.config.raw).unwrap_or_default();
        for (section, keys) in &table {
            text.push_str(&format!("[{section}]\n"));
            for (key, value) in keys.as_table().into_iter().flatten() {
                let source = self.sources.get(&format!("{section}.{key}"));
                let source = source.map_or_else(|| "default".to_owned(), Source::to_string);
                let value = without_passwords(value.clone());
                text.push_str(&format!("{key} = {value}  # {source}\n"));
            }
            text.push('\n');
        }
        text
    }
}

fn without_passwords(value: Value) -> Value {
    match value {
        // The query of a store's URL can only be keys.
        Value::String(text) if input::cloud::is_bucket_url(&text) => {
            input::without_logins(&text).into()
        }
        Value::String(text) => input::without_password(&text).into_owned().into(),
        Value::Array(items) => Value::Array(items.into_iter().map(without_passwords).collect()),
        Value::Table(table) => Value::Table(
            table
                .into_iter()
                .map(|(key, value)| (key, without_passwords(value)))
                .collect(),
        ),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_in_a_stores_url_are_not_shown() {
        for url in ["s3://KEY:SECRET@b/p", "s3://b/p?secret_access_key=SECRET"] {
            let shown = without_passwords(url.into()).to_string();
            assert!(
                shown.contains("b/p") && !shown.contains("SECRET"),
                "{shown}"
            );
        }
    }
}
