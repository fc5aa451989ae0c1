//! Redacts a node's settings for a debug bundle. Every non-default string is treated as a secret, unless its key ends
//! in `_file` or is listed in this module.

use toml::{Table, Value};

use super::RawConfig;

const HIDDEN: &str = "(hidden)";
/// The minimum length of a secret that is removed from messages. Shorter strings would also match unrelated text.
const SECRET_MIN_BYTES: usize = 6;

/// The keys whose values are safe to show: addresses, names that `clusterctl status` shows anyway, and enum values.
/// Paths, whose keys end in `_file`, are shown too.
const HARMLESS: &[&str] = &[
    "acme.challenge",
    "acme.domains",
    "auth.challenge",
    "auth.htpasswd_role",
    "cluster.members.grpc",
    "edge.prefetch",
    "edge.prefetch_platforms",
    "gc.untagged.pattern",
    "grpc.advertise",
    "grpc.listen",
    "http.advertise",
    "http.listen",
    "http.open",
    "http.trusted_proxies",
    "kubernetes.node_name",
    "kubernetes.stateful_set",
    "mirror.name",
    "node.blobs",
    "node.data_dir",
    "node.pod_name",
    "node.region",
    "node.zone",
    "notifications.endpoints.actions",
    "notifications.endpoints.name",
    "registry.read_level",
    "scan.database",
    "telemetry.access_log",
    "telemetry.format",
    "telemetry.level",
    "telemetry.metrics_listen",
    "telemetry.otlp_protocol",
    "tls.hosts",
];

/// The keys whose values are URLs. They are shown without credentials and queries. HTTP paths outside `/v2/` are hidden
/// too.
const URLS: &[&str] = &[
    "acme.directory_url",
    "backup.to",
    "bucket.endpoint",
    "bucket.url",
    "http.external_url",
    "ldap.url",
    "mirror.url",
    "oidc.issuer",
    "telemetry.otlp_endpoint",
];

/// A node's redacted settings, together with the secret values that were removed from them.
#[derive(Clone, Debug, Default)]
pub struct Harmless {
    /// The redacted settings in TOML format.
    pub settings: String,
    hidden: Vec<String>,
}

impl Harmless {
    /// Hides every setting that is not known to be harmless.
    pub fn of(raw: &RawConfig) -> Harmless {
        let [own, defaults] =
            [raw, &RawConfig::default()].map(|raw| Table::try_from(raw).unwrap_or_default());
        let (mut harmless, mut all) = (Harmless::default(), Value::Table(own));
        harmless.hide("", &mut all, Some(&Value::Table(defaults)));
        // `Secret` values are already redacted when they are serialised, so read their real values from `raw`.
        let endpoints = raw.notifications.endpoints.iter();
        let secrets = endpoints.flat_map(|one| one.headers.iter().chain([&one.url]));
        let own = [&raw.bucket.secret_access_key, &raw.mirror.password];
        for secret in secrets.chain(own).chain(&raw.bucket.options) {
            harmless.note(&secret.0);
        }
        harmless
            .hidden
            .sort_by_key(|text| std::cmp::Reverse(text.len()));
        harmless.settings = all.as_table().map(Table::to_string).unwrap_or_default();
        harmless
    }

    fn hide(&mut self, key: &str, value: &mut Value, default: Option<&Value>) {
        match value {
            _ if default == Some(value) || HARMLESS.contains(&key) || key.ends_with("_file") => {}
            Value::Table(table) => {
                for (name, value) in table {
                    let default = default.and_then(|default| default.get(name));
                    self.hide(
                        format!("{key}.{name}").trim_start_matches('.'),
                        value,
                        default,
                    );
                }
            }
            Value::Array(items) => items.iter_mut().for_each(|item| self.hide(key, item, None)),
            Value::String(text)
                if URLS.contains(&key) && text.contains("://") && !text.contains(' ') =>
            {
                *text = input::scrubbed(text);
            }
            Value::String(text) if !text.is_empty() => {
                self.note(text);
                HIDDEN.clone_into(text);
            }
            _ => {}
        }
    }

    /// Remembers `text` as a secret to remove from messages. For `--token=VALUE` or `Header: Bearer VALUE`, the value
    /// alone is remembered too. A flag without a value is not a secret.
    fn note(&mut self, text: &str) {
        let value = text.split_once(['=', ':']).map(|(_, value)| value.trim());
        let parts = [Some(text), value, text.split(' ').next_back()]
            .into_iter()
            .flatten();
        let is_secret = |part: &&str| {
            part.len() >= SECRET_MIN_BYTES
                && *part != HIDDEN
                && (!part.starts_with("--") || part.contains('='))
        };
        self.hidden
            .extend(parts.filter(is_secret).map(str::to_owned));
    }

    /// Returns `text` with the values of hidden settings redacted, as well as secrets in URLs and command-line
    /// arguments.
    pub fn scrub(&self, text: &str) -> String {
        let without = |text: String, secret: &String| text.replace(secret, HIDDEN);
        input::scrubbed(&self.hidden.iter().fold(text.to_owned(), without))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Every list of tables, and every flag that can be a text, so that their keys are found too.
    const LISTS: &str = "[[cluster.members]]\nid = 1\ngrpc = 'a:1'\n[[gc.untagged]]\npattern = '*'\nmin_age_ms = 1\n\
                         [[notifications.endpoints]]\nname = 'a'\nurl = 'http://a'\n[http]\nopen = 'localhost'";

    /// The document once for each text and list of texts in it, with `secret` in its place.
    fn planted(key: &str, value: &Value, secret: &str) -> Vec<(String, Value)> {
        match value {
            Value::String(_) => vec![(key.to_owned(), secret.into())],
            Value::Array(items) if items.first().is_some_and(Value::is_table) => {
                let all = planted(key, &items[0], secret).into_iter();
                all.map(|(key, item)| (key, vec![item].into())).collect()
            }
            Value::Array(_) => vec![(key.to_owned(), vec![secret].into())],
            Value::Table(table) => Vec::from_iter(table.iter().flat_map(|(name, value)| {
                let all = planted(
                    format!("{key}.{name}").trim_start_matches('.'),
                    value,
                    secret,
                );
                all.into_iter().map(|(key, value)| {
                    let mut table = table.clone();
                    table.insert(name.clone(), value);
                    (key, table.into())
                })
            })),
            _ => Vec::new(),
        }
    }

    #[test]
    fn a_secret_in_any_free_text_stays_out_of_settings_and_messages() {
        let all = Value::try_from(toml::from_str::<RawConfig>(LISTS).unwrap()).unwrap();
        let mut checked = 0;
        for secret in [
            "PLANTED",
            "--token=PLANTED",
            "Authorization: Bearer PLANTED",
            "https://user:PLANTED@host/",
            "https://host/PLANTED?key=PLANTED",
        ] {
            let settings = planted("", &all, secret);
            for key in HARMLESS.iter().chain(URLS) {
                assert!(settings.iter().any(|(known, _)| known == key), "{key}");
            }
            for (key, document) in settings {
                if HARMLESS.contains(&&*key) || key.ends_with("_file") {
                    continue;
                }
                let harmless = Harmless::of(&document.try_into().expect(&key));
                let message = harmless.scrub(&format!("failed to use {secret}: refused"));
                assert!(!harmless.settings.contains("PLANTED"), "{key} = {secret}");
                assert!(!message.contains("PLANTED"), "{key}: {message}");
                checked += 1;
            }
        }
        assert!(checked > 150, "{checked}");
    }

    #[test]
    fn numbers_addresses_and_defaults_are_shown() {
        let text =
            "[http]\nlisten = '10.0.0.1:1'\n[bucket]\nurl = 's3://images/a'\nheartbeat_ms = 700";
        let shown = Harmless::of(&toml::from_str(text).unwrap()).settings;
        for part in ["10.0.0.1:1", "s3://images/a", "heartbeat_ms = 700"] {
            assert!(shown.contains(part), "{part}");
        }
        assert!(!shown.contains(HIDDEN), "{shown}");
    }
}
