//! Decides whom a node serves while authentication is off, and finds the settings that expose a secret.

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use toml::Value;

use super::error::{ConfigError, invalid};
use super::{Config, Source, values};

const LOCALHOST: &str = "localhost";

/// The value of `http.open`: the clients that a node serves while authentication is off.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Open {
    /// The node serves only the clients on its own machine.
    #[default]
    No,
    /// The node serves every client that calls it by a loopback name. This suits a container whose port is published
    /// on loopback, because its clients seem to come from another address.
    Localhost,
    /// The node serves everybody.
    Yes,
}

impl Serialize for Open {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Open::Localhost => serializer.serialize_str(LOCALHOST),
            Open::No | Open::Yes => serializer.serialize_bool(*self == Open::Yes),
        }
    }
}

impl<'de> Deserialize<'de> for Open {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Open, D::Error> {
        let value = Value::deserialize(deserializer)?;
        if (value.as_str()).is_some_and(|text| text.trim().eq_ignore_ascii_case(LOCALHOST)) {
            return Ok(Open::Localhost);
        }
        match values::flag(value.clone()) {
            Ok(is_open) => Ok(if is_open { Open::Yes } else { Open::No }),
            Err(_) => Err(D::Error::custom(format!(
                "expected true, false or \"{LOCALHOST}\", not {value}"
            ))),
        }
    }
}

/// Returns true if every user of the machine can read the file.
fn is_readable_by_all(path: &Path) -> bool {
    let allows = |path: &Path, bit| {
        path.metadata()
            .is_ok_and(|found| found.permissions().mode() & bit != 0)
    };
    path.canonicalize().is_ok_and(|path| {
        allows(&path, 0o004) && path.ancestors().skip(1).all(|above| allows(above, 0o001))
    })
}

impl Config {
    /// Returns true if no setting says whom this node serves: it has neither a login source nor `http.open`, and does
    /// not require client certificates.
    pub fn leaves_access_undecided(&self) -> bool {
        self.access.login_sources().is_empty()
            && !self.is_set("http.open")
            && !self.raw.tls.client_certificate_required
    }

    /// Returns true if other machines can connect to the registry's port, or if the settings show a proxy for them.
    pub fn is_reached_from_elsewhere(&self) -> bool {
        let http = &self.raw.http;
        let address = http.listen.rsplit_once(':');
        let url = http.external_url.parse::<http::Uri>().unwrap_or_default();
        !address.is_some_and(|(host, _)| input::is_loopback(host))
            || !http.trusted_proxies.is_empty()
            || url.host().is_some_and(|host| !input::is_loopback(host))
    }

    fn sends_ldap_in_clear(&self) -> bool {
        self.access.ldap.as_ref().is_some_and(|ldap| {
            let url = ldap.url.parse::<http::Uri>().unwrap_or_default();
            url.scheme_str() == Some("ldap")
                && !ldap.starttls
                && !url.host().is_some_and(input::is_loopback)
        })
    }

    /// Refuses plain LDAP unless `ldap.starttls` is set explicitly, and then returns a warning.
    pub fn plain_ldap_warning(&self) -> Result<Option<String>, ConfigError> {
        if self.sends_ldap_in_clear() && !self.is_set("ldap.starttls") {
            return invalid(
                "ldap",
                "url",
                "ldap:// would send passwords to another host unencrypted. Set ldap.starttls = true, \
                 or use ldaps://. To accept plain text, set ldap.starttls = false",
            );
        }
        let warning = "sends passwords to the LDAP server unencrypted; set ldap.starttls = true, or use ldaps://";
        Ok(self.sends_ldap_in_clear().then(|| warning.to_owned()))
    }

    /// Returns a warning if every user can read a file that has a secret. It continues a sentence that begins with the
    /// node's name.
    pub fn secret_warning(&self) -> Option<String> {
        let (key, path) = self
            .secret_files
            .iter()
            .find(|(_, path)| is_readable_by_all(path))?;
        Some(format!(
            "has the secret {key} in {}, which every user of the machine can read; give that file \
             the node's group, and run `chmod o-rwx` on it",
            path.display()
        ))
    }

    /// Returns each secret key that is set in a file, with that file.
    pub(super) fn find_secret_files(
        &self,
        sources: &BTreeMap<String, Source>,
    ) -> Vec<(&'static str, std::path::PathBuf)> {
        let raw = &self.raw;
        let mut endpoints = raw.notifications.endpoints.iter();
        let secrets = [
            (
                "bucket.secret_access_key",
                !raw.bucket.secret_access_key.0.is_empty(),
            ),
            ("bucket.options", !raw.bucket.options.is_empty()),
            ("mirror.password", !raw.mirror.password.0.is_empty()),
            (
                "notifications.endpoints",
                endpoints.any(|one| !one.headers.is_empty()),
            ),
        ];
        // A container has no other users, and its mounted files are usually readable by all.
        let held = secrets
            .into_iter()
            .filter(|(_, is_held)| *is_held && !self.is_in_image);
        let files = held.filter_map(|(key, _)| match sources.get(key)? {
            Source::File(path) => Some((key, path.clone())),
            _ => None,
        });
        files.collect()
    }
}

#[cfg(test)]
mod tests {
    use std::fs::{self, Permissions};

    use super::*;

    fn load(settings: &[(&str, &str)]) -> Result<Config, ConfigError> {
        let variables = settings
            .iter()
            .map(|(key, value)| (format!("ARGOSY__{key}"), (*value).to_owned()));
        crate::load(None, variables, &[]).map(|loaded| loaded.config)
    }

    #[test]
    fn open_is_a_flag_or_localhost() {
        for (text, expected) in [
            ("true", Open::Yes),
            ("No", Open::No),
            ("Localhost", Open::Localhost),
        ] {
            let config = load(&[("HTTP__OPEN", text)]).unwrap();
            assert_eq!(
                (config.raw.http.open, config.leaves_access_undecided()),
                (expected, false)
            );
        }
        assert!(load(&[]).unwrap().leaves_access_undecided());
        assert!(
            load(&[("HTTP__OPEN", "all")])
                .unwrap_err()
                .to_string()
                .contains("localhost")
        );
    }

    #[test]
    fn a_proxy_before_a_loopback_listener_counts_as_the_network() {
        for (key, value, expected) in [
            ("HTTP__LISTEN", "[::]:5000", true),
            ("HTTP__TRUSTED_PROXIES", "127.0.0.1", true),
            ("HTTP__EXTERNAL_URL", "https://registry.example", true),
            ("HTTP__EXTERNAL_URL", "http://localhost:5000", false),
        ] {
            let config = load(&[("HTTP__LISTEN", "127.0.0.1:5000"), (key, value)]).unwrap();
            assert_eq!(config.is_reached_from_elsewhere(), expected, "{value}");
        }
    }

    #[test]
    fn plain_ldap_to_another_host_needs_consent_and_warns() {
        for (url, starttls, warnings) in [
            ("ldap://dc.example", None, None),
            ("ldap://dc.example", Some("false"), Some(1)),
            ("ldap://dc.example", Some("true"), Some(0)),
            ("ldaps://dc.example", None, Some(0)),
            ("ldap://[::1]:389", None, Some(0)),
        ] {
            let mut settings = vec![("LDAP__URL", url), ("LDAP__USER_BASE", "dc=example")];
            settings.extend(starttls.map(|value| ("LDAP__STARTTLS", value)));
            let found = load(&settings).ok().map(|config| config.warnings.len());
            assert_eq!(found, warnings, "{url} {starttls:?}");
        }
    }

    #[test]
    fn a_secret_in_a_file_that_everybody_can_read_is_named() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("argosy.toml");
        fs::write(
            &path,
            "[mirror]\nurl = 'https://a.example'\nusername = 'u'\npassword = 'p'\n",
        )
        .unwrap();
        let loaded = crate::load(Some(&path), [], &[]).unwrap();
        for (of_directory, of_file, warnings) in
            [(0o755, 0o644, 1), (0o755, 0o640, 0), (0o700, 0o644, 0)]
        {
            fs::set_permissions(directory.path(), Permissions::from_mode(of_directory)).unwrap();
            fs::set_permissions(&path, Permissions::from_mode(of_file)).unwrap();
            assert_eq!(
                loaded.config.secret_warning().iter().len(),
                warnings,
                "{of_directory:o} {of_file:o}"
            );
        }
    }
}
