//! Validates the log filter in `telemetry.level`. `EnvFilter` treats any unknown word as a module name, so without this
//! check a misspelt level would silence all logs.

use tracing_subscriber::EnvFilter;

const LEVELS: [&str; 6] = ["off", "error", "warn", "info", "debug", "trace"];
/// Crates that a filter may name without a level, which enables all their logs.
const CRATES: &[&str] = &[
    "argosy",
    "node",
    "registry",
    "consensus",
    "replication",
    "storage",
    "runtime",
    "metadata",
    "trust",
    "access",
    "access_log",
    "admin",
    "tls",
    "openraft",
    "h2",
    "hyper",
    "tonic",
    "rustls",
];

/// Returns the filter with standard level names. If the filter only names modules, `warn` is added as the level of all
/// other modules.
///
/// # Errors
///
/// Returns a description of the problem if the filter is invalid.
pub fn normalized(filter: &str) -> Result<String, String> {
    let directives = filter
        .split(',')
        .map(str::trim)
        .filter(|one| !one.is_empty());
    let has_level = directives.clone().any(|one| level(one).is_some());
    let directives = directives.map(|one| directive(one, has_level));
    let mut directives = directives.collect::<Result<Vec<_>, _>>()?;
    if !has_level {
        let general = if directives.is_empty() {
            "info"
        } else {
            "warn"
        };
        directives.insert(0, general.to_owned());
    }
    let filter = directives.join(",");
    EnvFilter::try_new(&filter).map_err(|error| error.to_string())?;
    Ok(filter)
}

/// Normalises one directive of a filter. An unknown word is only accepted as a crate name if the filter also has a
/// default level (`has_level`), because a typo then cannot silence all logs.
fn directive(text: &str, has_level: bool) -> Result<String, String> {
    if let Some(level) = level(text) {
        return Ok(level.to_owned());
    }
    match text.rsplit_once('=') {
        Some((target, name)) => Ok(format!("{target}={}", level(name).unwrap_or(name))),
        None if has_level
            || CRATES.contains(&text)
            || text.contains("::")
            || text.contains('[') =>
        {
            Ok(text.to_owned())
        }
        None => Err(format!(
            "{text:?} is not a log level: use {}, or a filter such as \"info,consensus=debug\"",
            LEVELS.join(", ")
        )),
    }
}

fn level(name: &str) -> Option<&'static str> {
    let name = name.to_lowercase();
    let name = if name == "warning" { "warn" } else { &name };
    let numbered = name
        .parse()
        .ok()
        .and_then(|number: usize| LEVELS.get(number));
    numbered
        .or_else(|| LEVELS.iter().find(|level| **level == name))
        .copied()
}

#[cfg(test)]
mod tests {
    use super::normalized;

    #[test]
    fn no_spelling_silences_the_log() {
        for (written, meant) in [
            ("WARNING", "warn"),
            ("", "info"),
            ("Info, consensus=warning", "info,consensus=warn"),
            ("consensus=debug", "warn,consensus=debug"),
            ("off", "off"),
            ("node_http::trace=debug", "warn,node_http::trace=debug"),
            ("info,tower", "info,tower"),
        ] {
            assert_eq!(normalized(written).as_deref(), Ok(meant));
        }
        for typo in ["inof", "h2=off,debgu", "consensus=loud"] {
            assert!(normalized(typo).is_err(), "{typo}");
        }
    }
}
