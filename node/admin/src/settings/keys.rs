//! Declares each configuration key as the node's or the cluster's.

use std::collections::BTreeMap;

use metadata::resource::Invalid;

/// Values by key. A key that ends in `_file` has the file's content. Some values are secrets, so do not log them.
pub type Values = BTreeMap<String, String>;

/// The text that takes the place of a secret.
pub(crate) const HIDDEN: &str = "(hidden)";

/// The keys that hold for the whole cluster, by section.
#[rustfmt::skip]
const CLUSTER: &[(&str, &[&str])] = &[
    ("auth", &["challenge", "oidc_ca_file", "requests_per_second", "token_lifetime_ms"]),
    ("backup", &["interval_ms", "keep", "to"]),
    ("gc", &["condemn_delay_ms", "enabled", "grace_ms", "interval_ms", "quarantine_ms", "referrers", "step_budget",
        "undelete_ms", "untagged", "verify_interval_ms"]),
    ("ldap", &["bind_dn", "bind_password_file", "ca_file", "cache_ms", "group_base", "group_filter", "starttls",
        "timeout_ms", "url", "user_base", "user_filter"]),
    ("limits", &["blob_max_bytes", "manifest_max_bytes"]),
    ("mirror", &["credential_helper", "max_bytes", "max_idle_ms", "name", "password", "ttl_ms", "url", "username"]),
    ("notifications", &["endpoints"]),
    ("oidc", &["client_id", "client_secret_file", "groups_claim", "issuer", "scopes", "token_max_lifetime_ms",
        "user_claim"]),
    ("registry", &["available_max_age_ms", "bounded_entries", "bounded_ms", "deletes_enabled", "offline_reads_ms",
        "read_level", "sparse_indexes", "weaker_reads"]),
    ("repair", &["down_after_ms", "suspect_after_ms", "trim_delay_ms"]),
    ("retention", &["interval_ms", "pull_interval_ms"]),
    ("scan", &["database", "image_max_bytes", "timeout_ms"]),
    ("token_server", &["certificates_file", "issuer", "jwks_file", "realm", "service"]),
    ("ui", &["session_lifetime_ms"]),
];

/// The sections and keys that stay with the node, because they name its programs, shape its listeners, fit its
/// hardware, or are needed before the cluster's state can be read.
#[rustfmt::skip]
const NODE: &[&str] = &[
    "acme", "bucket", "cluster", "edge", "grpc", "http", "kubernetes", "node", "raft", "replication", "scrub",
    "storage", "telemetry", "tls",
    "auth.admin_password_file", "auth.htpasswd_file", "auth.htpasswd_role",
    "gc.walk_interval_ms",
    "limits.body_idle_ms", "limits.connections_max", "limits.drain_ms", "limits.header_max_bytes",
    "limits.header_timeout_ms", "limits.list_cache_bytes", "limits.page_max", "limits.request_deadline_ms",
    "limits.request_memory_bytes", "limits.stop_notice_ms", "limits.uploads_max",
    "mirror.credential_helpers",
    "registry.chunk_min_bytes", "registry.read_only", "registry.upload_ttl_ms",
    "repair.busy_bytes_per_second", "repair.bytes_per_second", "repair.check_first_ms", "repair.check_interval_ms",
    "repair.interval_ms", "repair.parallel", "repair.rebalance_bytes_per_second",
    "scan.arguments", "scan.parallel", "scan.trivy",
    "ui.enabled",
];

/// The sections whose cluster keys count as one setting, so that a password never meets another node's URL.
const WHOLE: &[&str] = &[
    "backup",
    "ldap",
    "mirror",
    "notifications",
    "oidc",
    "token_server",
];

const SECRETS: &[&str] = &[
    "ldap.bind_password_file",
    "mirror.password",
    "notifications.endpoints",
    "oidc.client_secret_file",
];

/// The settings that decide who logs in, where the data goes, and what is deleted. A stolen login must not change them.
const OPERATORS: &[&str] = &[
    "auth.oidc_ca_file",
    "backup",
    "gc",
    "ldap",
    "oidc",
    "registry.deletes_enabled",
    "repair",
    "token_server",
];

/// The settings that the leader acts on. A node's own value does not override them, so it never matters who leads.
const LEADERS: &[&str] = &["backup", "gc", "notifications", "retention.interval_ms"];

/// The sections that have a command of their own.
const COMMANDS: &[(&str, &str)] = &[
    ("backup", "backup schedule set"),
    ("mirror", "upstream add"),
    ("notifications", "webhook add"),
];

fn section(key: &str) -> &str {
    key.split_once('.').map_or(key, |(section, _)| section)
}

fn is_among(names: &[&str], key: &str) -> bool {
    names.contains(&key) || names.contains(&section(key))
}

/// Returns the cluster keys, sorted, each as `section.key`.
pub fn cluster_keys() -> impl Iterator<Item = String> {
    let sections = CLUSTER.iter();
    sections.flat_map(|(section, keys)| keys.iter().map(move |key| format!("{section}.{key}")))
}

/// Returns true if the key holds for the whole cluster.
pub fn is_cluster_key(key: &str) -> bool {
    let (section, key) = key.split_once('.').unwrap_or_default();
    (CLUSTER.iter()).any(|(name, keys)| *name == section && keys.contains(&key))
}

/// Returns true if the key stays with the node.
pub fn is_node_key(key: &str) -> bool {
    is_among(NODE, key)
}

/// Returns true if the key names a file, which the cluster shares by content.
pub fn is_file(key: &str) -> bool {
    key.ends_with("_file")
}

/// Returns true if the key's value must never be shown.
pub fn is_secret(key: &str) -> bool {
    SECRETS.contains(&key)
}

pub(super) fn needs_operator(key: &str) -> bool {
    is_among(OPERATORS, key)
}

pub(super) fn is_leaders(key: &str) -> bool {
    is_among(LEADERS, key)
}

pub(super) fn command_of(key: &str) -> Option<&'static str> {
    let found = COMMANDS.iter().find(|(name, _)| *name == section(key));
    found.map(|(_, command)| *command)
}

/// Returns the name of the setting to which the key belongs. It is the key itself, or its section.
pub(super) fn setting_of(key: &str) -> &str {
    if is_among(WHOLE, key) {
        section(key)
    } else {
        key
    }
}

/// Returns the keys of one setting, with their values.
pub(super) fn part(values: &Values, setting: &str) -> Values {
    let own = values.iter().filter(|(key, _)| setting_of(key) == setting);
    own.map(|(key, value)| (key.clone(), value.clone()))
        .collect()
}

/// Replaces all keys of one setting.
pub(super) fn replace(values: &mut Values, setting: &str, new: Values) {
    values.retain(|key, _| setting_of(key) != setting);
    values.extend(new);
}

/// Returns the cluster key that a user means, whatever the letter case.
pub(crate) fn parse(text: &str) -> Result<String, Invalid> {
    let key = text.trim().to_lowercase();
    if is_cluster_key(&key) {
        return Ok(key);
    }
    let shown = format!("{:.80}", key.escape_debug().to_string());
    let is_near = |known: &String| {
        known.starts_with(&format!("{key}_")) || strsim::damerau_levenshtein(known, &shown) <= 2
    };
    Err(Invalid(if is_node_key(&key) {
        format!(
            "{shown} belongs to one node; set it in that node's configuration, and restart the node"
        )
    } else if let Some(meant) = cluster_keys().find(is_near) {
        format!("there is no setting \"{shown}\"; did you mean {meant}?")
    } else {
        format!("there is no setting \"{shown}\"; `clusterctl config list` lists them")
    }))
}

/// Returns the cluster keys that a key or the name of a section stands for.
pub(super) fn expand(text: &str) -> Result<Vec<String>, Invalid> {
    let name = text.trim().to_lowercase();
    match Vec::from_iter(cluster_keys().filter(|key| section(key) == name)) {
        keys if keys.is_empty() => Ok(vec![parse(text)?]),
        keys => Ok(keys),
    }
}
