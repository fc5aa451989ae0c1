//! The settings that a join token passes on to a new node.

use admin::settings::keys::is_cluster_key;
use toml::{Table, Value};

use super::RawConfig;

/// The settings that a join token may carry in addition to `[tls]`, `[acme]` and a wildcard `http.listen`. The list is
/// fixed so that a token cannot set anything dangerous, such as a command to run.
const PASSED: [&str; 4] = [
    "registry.read_level",
    "http.external_url",
    "http.trusted_proxies",
    "http.proxy_protocol",
];
/// Sections and keys that differ between nodes.
const OWN: [&str; 7] = [
    "node",
    "grpc",
    "cluster",
    "kubernetes",
    "edge",
    "http.listen",
    "http.advertise",
];
const OTHERS: &str = "others";

fn is_passed(section: &str, key: &str, value: &Value) -> bool {
    let is_any_address = (section, key) == ("http", "listen")
        && value
            .as_str()
            .is_some_and(|address| address.starts_with("0.0.0.0:") || address.starts_with("[::]:"));
    matches!(section, "tls" | "acme")
        || is_any_address
        || PASSED.contains(&&*format!("{section}.{key}"))
}

fn keys(table: &Table) -> impl Iterator<Item = (&String, &String, &Value)> {
    table.iter().flat_map(|(section, keys)| {
        keys.as_table()
            .into_iter()
            .flatten()
            .map(move |(key, value)| (section, key, value))
    })
}

/// Sets one key, and adds its section if necessary.
pub fn set(table: &mut Table, section: &str, key: &str, value: impl Into<Value>) {
    if let Value::Table(keys) = table.entry(section).or_insert_with(|| Table::new().into()) {
        keys.insert(key.to_owned(), value.into());
    }
}

/// Encodes the non-default settings that a join token passes to a new node, as TOML.
///
/// Most sections are not passed on, because they may contain secrets or file paths. If such a section was customised,
/// only its name is included, so that the operator knows to copy it. A node that `inherits` needs no cluster key.
pub fn encode(raw: &RawConfig, inherits: bool) -> String {
    let is_needless = |section: &str, key: &str| {
        OWN.contains(&section) || OWN.contains(&key) || (inherits && is_cluster_key(key))
    };
    let [own, defaults] =
        [raw, &RawConfig::default()].map(|raw| Table::try_from(raw).unwrap_or_default());
    let (mut passed, mut others) = (Table::new(), Vec::new());
    for (section, key, value) in
        keys(&own).filter(|one| !keys(&defaults).any(|default| default == *one))
    {
        if is_passed(section, key, value) {
            set(&mut passed, section, key, value.clone());
        } else if !is_needless(section, &format!("{section}.{key}")) {
            others.push(section.clone());
        }
    }
    others.dedup();
    passed.extend((!others.is_empty()).then(|| (OTHERS.to_owned(), others.join(", ").into())));
    passed.to_string()
}

/// Parses the output of [`encode`]. Returns the settings and the names of the sections that were left out, or `None` if
/// the text is invalid.
pub fn decode(text: &str) -> Option<(Table, String)> {
    input::Limits::SMALL.check_toml(text).ok()?;
    let (given, mut passed): (Table, _) = (text.parse().ok()?, Table::new());
    for (section, key, value) in
        keys(&given).filter(|(section, key, value)| is_passed(section, key, value))
    {
        set(&mut passed, section, key, value.clone());
    }
    Some((
        passed,
        given
            .get(OTHERS)
            .and_then(Value::as_str)
            .unwrap_or_default()
            .to_owned(),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_carries_tls_and_only_names_the_rest() {
        let tls = "[tls]\nclient_certificate_required = true\n";
        let text = format!(
            "{tls}[ldap]\nbind_dn = 'hidden'\n[scan]\ntrivy = 'hidden'\n[node]\nzone = 'a'\n[http]\nlisten = '10.0.0.1:1'"
        );
        let raw = toml::from_str(&text).unwrap();
        assert_eq!(decode(&encode(&raw, false)).unwrap().1, "ldap, scan");
        let encoded = encode(&raw, true);
        assert!(!encoded.contains("hidden"));
        assert_eq!(
            decode(&encoded),
            Some((tls.parse().unwrap(), "scan".to_owned()))
        );
        assert_eq!(decode(&text), Some((tls.parse().unwrap(), String::new())));
    }
}
