//! Translates the configuration of Docker's registry (CNCF Distribution) into Argosy's keys.

mod sections;
mod settings;
#[cfg(test)]
mod tests;
mod yaml;

use std::path::{Path, PathBuf};

use toml::Value;

use self::settings::{Setting, Settings};
use super::{ConfigError, Source};

/// An environment variable that Argosy's container images set. The default configuration and storage paths of Docker's
/// registry are only used inside these images, because elsewhere they may belong to another registry.
const IMAGE_VARIABLE: &str = "ARGOSY_IN_CONTAINER";
const IMAGE_FILES: [&str; 2] = [
    "/etc/distribution/config.yml",
    "/etc/docker/registry/config.yml",
];
const IMAGE_ROOT: &str = "/var/lib/registry";
/// Key prefixes under which an unsupported setting is an error, because ignoring it could expose the registry or hide
/// its data.
const CRITICAL: [&str; 7] = [
    "auth",
    "storage",
    "middleware",
    "policy",
    "http.tls",
    "http.net",
    "validation.manifests.urls.deny",
];
/// Key prefixes of settings that are ignored without a warning. They tune features that Argosy either lacks or always
/// enables.
const HARMLESS: [&str; 13] = [
    "version",
    "log.fields",
    "health.storagedriver",
    "http.secret",
    "http.headers.x-content-type-options",
    "http.headers.access-control-",
    "http.tls.letsencrypt.cachefile",
    "auth.htpasswd.realm",
    "storage.cache",
    "storage.tag",
    "storage.maintenance.uploadpurging",
    "storage.filesystem.maxthreads",
    "storage.redirect",
];

/// The result of translating the settings of Docker's registry into Argosy's settings.
#[derive(Default)]
pub(super) struct Translation {
    /// The translated settings, each with its name (`section.key`), value and origin.
    pub(super) values: Vec<(&'static str, Value, Source)>,
    /// The storage directory of Docker's registry, and where that path was configured.
    pub(super) root: Option<(PathBuf, Source)>,
    pub(super) warnings: Vec<String>,
    pub(super) is_in_image: bool,
}

struct Translator {
    settings: Settings,
    out: Translation,
}

pub(super) fn translate(
    file: Option<&Path>,
    variables: &[(String, String)],
) -> Result<Translation, ConfigError> {
    let variable = |wanted: &str| {
        variables
            .iter()
            .find(|(name, _)| name == wanted)
            .map(|(_, value)| Path::new(value))
    };
    let is_in_image = variable(IMAGE_VARIABLE).is_some();
    let mounted = || {
        IMAGE_FILES
            .into_iter()
            .map(Path::new)
            .find(|path| is_in_image && path.exists())
    };
    let mut settings = Settings::default();
    let file = file
        .or_else(|| variable("REGISTRY_CONFIGURATION_PATH"))
        .or_else(mounted);
    file.map(|path| settings.read_file(path)).transpose()?;
    let mut sorted: Vec<_> = variables.iter().collect();
    sorted.sort();
    let warnings = sorted
        .into_iter()
        .filter_map(|(name, text)| settings.read_variable(name, text).transpose());
    let warnings = warnings.collect::<Result<_, _>>()?;
    let root = Some(PathBuf::from(IMAGE_ROOT)).filter(|root| is_in_image && root.exists());
    let out = Translation {
        root: root.map(|root| (root, Source::Distribution)),
        warnings,
        is_in_image,
        ..Translation::default()
    };
    Translator { settings, out }.run(file.is_some())
}

impl Translator {
    fn run(mut self, has_file: bool) -> Result<Translation, ConfigError> {
        self.log();
        self.http()?;
        self.tls()?;
        self.auth()?;
        self.database()?;
        self.storage()?;
        self.proxy()?;
        self.notifications()?;
        for (key, setting) in std::mem::take(&mut self.settings.0) {
            let is_under = |list: &[&str]| list.iter().any(|prefix| key.starts_with(prefix));
            if matches!(
                key.split('.').next(),
                Some("htpasswd" | "token" | "tls" | "filesystem" | "s3")
            ) {
                return Err(refuse(
                    &key,
                    &setting,
                    "this setting is outside its section; check the indentation",
                ));
            }
            // Ignore empty sections. The exception is an empty section for a storage driver or an authentication
            // scheme, because the section's name alone selects that driver or scheme.
            let is_unknown_scheme =
                is_under(&["auth."]) && !is_under(&["auth.htpasswd.", "auth.token."]);
            if is_under(&HARMLESS)
                || (setting.text.is_empty()
                    && !is_unknown_scheme
                    && !matches!(key.split_once('.'), Some(("auth" | "storage", rest)) if !rest.contains('.')))
            {
                continue;
            } else if is_under(&CRITICAL) {
                return Err(refuse(
                    &key,
                    &setting,
                    "this setting is not supported, and ignoring it could expose the registry or \
                     hide its data",
                ));
            }
            self.out.warnings.push(format!(
                "{} is not supported and is ignored",
                setting.name(&key)
            ));
        }
        if has_file
            || self
                .out
                .values
                .iter()
                .any(|(key, ..)| !key.starts_with("telemetry."))
            || self.out.root.is_some()
        {
            self.imply("http.absolute_urls", true);
            self.imply("registry.deletes_enabled", false);
            let is_login = |key: &str| key.starts_with("auth.") || key.starts_with("token_server.");
            if !self.out.values.iter().any(|(key, ..)| is_login(key)) {
                self.imply("http.open", true);
            }
            if self.out.is_in_image {
                self.imply("http.listen", "[::]:5000");
            }
        }
        Ok(self.out)
    }

    /// Removes a setting and returns it. Returns `None` if it is missing or its value is empty.
    fn take(&mut self, key: &str) -> Option<Setting> {
        self.settings
            .0
            .remove(key)
            .filter(|setting| !setting.text.is_empty())
    }

    fn set(&mut self, key: &'static str, value: impl Into<Value>, from: &Setting) {
        self.out.values.retain(|(other, ..)| *other != key);
        self.out
            .values
            .push((key, value.into(), from.source.clone()));
    }

    fn imply(&mut self, key: &'static str, value: impl Into<Value>) {
        if self.out.values.iter().all(|(other, ..)| *other != key) {
            self.out
                .values
                .push((key, value.into(), Source::Distribution));
        }
    }

    /// Copies settings that have a direct equivalent, given as pairs of Docker's key and Argosy's key. Returns true if
    /// any of them was set.
    fn copy(&mut self, pairs: &[(&str, &'static str)]) -> bool {
        let before = self.out.values.len();
        for (theirs, ours) in pairs {
            if let Some(setting) = self.take(theirs) {
                self.set(ours, setting.text.clone(), &setting);
            }
        }
        self.out.values.len() > before
    }

    fn flag(&mut self, key: &str) -> Result<Option<(bool, Setting)>, ConfigError> {
        let Some(setting) = self.take(key) else {
            return Ok(None);
        };
        let flag = super::values::flag(Value::String(setting.text.clone()));
        Ok(Some((
            flag.map_err(|_| refuse(key, &setting, "must be true or false"))?,
            setting,
        )))
    }

    fn list(&mut self, key: &str) -> Vec<Setting> {
        let items = self
            .settings
            .take_all(&format!("{key}."))
            .into_iter()
            .map(|(_, item)| item);
        self.take(key).into_iter().chain(items).collect()
    }

    /// Accepts and discards the setting `key` if its value is one of `values`. Any other value is left for the later
    /// check for unsupported settings.
    fn accept(&mut self, key: &str, values: &[&str]) {
        if self
            .settings
            .0
            .get(key)
            .is_some_and(|setting| values.contains(&setting.text.trim().to_lowercase().as_str()))
        {
            self.settings.0.remove(key);
        }
    }

    fn require(&self, key: &str) -> Result<(), ConfigError> {
        if self
            .settings
            .0
            .get(key)
            .is_some_and(|setting| !setting.text.is_empty())
        {
            return Ok(());
        }
        let origin = format!("{key} (REGISTRY_{})", key.to_uppercase().replace('.', "_"));
        Err(ConfigError::Override {
            origin,
            message: "is required".to_owned(),
        })
    }
}

/// Builds the error for a refused setting. The error omits the setting's value, which may be a secret.
fn refuse(key: &str, setting: &Setting, message: &str) -> ConfigError {
    ConfigError::Override {
        origin: setting.name(key),
        message: message.to_owned(),
    }
}
