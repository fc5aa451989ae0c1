//! Fits the configuration's defaults to the memory that the process may use, and warns of configured values that
//! cannot fit.

use bytesize::ByteSize;
use runtime::MemoryLimit;

use crate::config::{Config, RawConfig};

/// The memory of a node that has no clients, including the databases' write buffers.
const IDLE_BYTES: u64 = 96 << 20;
/// The memory that one connection takes for TLS and for its read buffer, at most.
const CONNECTION_BYTES: u64 = 64 << 10;
/// Uploads, their copies from peers, and relayed pulls each have a pool of [`MemoryLimit::pool_bytes`]. The pool for
/// HTTP/2 is left out, because its connections are counted already.
const POOLS: u64 = 3;
/// The memory that Trivy needs to scan the smallest image.
const SCAN_BYTES: usize = 128 << 20;

/// Returns how the memory of this machine or cgroup is divided between the node and its scanner.
pub fn limit(config: &Config) -> MemoryLimit {
    let limit = storage::machine::memory_limit();
    if has_scanner(config) {
        return limit.shared_with_children();
    }
    limit
}

fn has_scanner(config: &Config) -> bool {
    !config.raw.scan.trivy.as_os_str().is_empty()
}

/// Lowers the defaults of the keys that `config` does not set.
pub fn fit(config: &mut Config, limit: MemoryLimit) {
    let scale = |full: u64| limit.scale(usize::try_from(full).unwrap_or(usize::MAX)) as u64;
    let is_default = |key| !config.given_keys.contains(key);
    let RawConfig {
        limits,
        storage,
        replication,
        ..
    } = &mut config.raw;
    for (key, value) in [
        (
            "limits.request_memory_bytes",
            &mut limits.request_memory_bytes,
        ),
        ("limits.connections_max", &mut limits.connections_max),
        ("limits.list_cache_bytes", &mut limits.list_cache_bytes),
    ] {
        if is_default(key) {
            *value = limit.scale(*value);
        }
    }
    for (key, value) in [
        (
            "storage.inline_memory_bytes",
            &mut storage.inline_memory_bytes,
        ),
        (
            "replication.stripe_memory_bytes",
            &mut replication.stripe_memory_bytes,
        ),
    ] {
        if is_default(key) {
            *value = scale(*value);
        }
    }
}

/// Returns a warning if the configured values need more memory than `limit`.
pub fn warning(config: &Config, limit: MemoryLimit) -> Option<String> {
    scanner_warning(config, limit).or_else(|| buffer_warning(config, limit))
}

fn scanner_warning(config: &Config, limit: MemoryLimit) -> Option<String> {
    let share_bytes = limit.child_bytes.checked_div(config.raw.scan.parallel)?;
    (has_scanner(config) && share_bytes < SCAN_BYTES).then(|| {
        format!(
            "leaves only {} of its memory limit to a scan, which is too little for Trivy; raise the \
             limit or lower `scan.parallel` (deploy/docs/scanning.md, Memory)",
            ByteSize(share_bytes as u64).display().iec()
        )
    })
}

fn buffer_warning(config: &Config, limit: MemoryLimit) -> Option<String> {
    let RawConfig {
        limits,
        storage,
        replication,
        ..
    } = &config.raw;
    let mut uses = [
        (
            "limits.request_memory_bytes",
            limits.request_memory_bytes as u64,
            1,
        ),
        (
            "limits.connections_max",
            limits.connections_max as u64,
            CONNECTION_BYTES,
        ),
        ("limits.list_cache_bytes", limits.list_cache_bytes as u64, 1),
        // Small uploads take twice this much while their buffers grow, and write batches take as much again.
        (
            "storage.inline_memory_bytes",
            storage.inline_memory_bytes,
            3,
        ),
        ("storage.state_cache_bytes", storage.state_cache_bytes, 1),
        (
            "replication.stripe_memory_bytes",
            replication.stripe_memory_bytes,
            1,
        ),
    ]
    .map(|(key, value, factor)| (value.saturating_mul(factor), key));
    uses.sort_unstable();
    let fixed_bytes = IDLE_BYTES + POOLS * limit.pool_bytes() as u64;
    let total_bytes = (uses.iter()).fold(fixed_bytes, |sum, (bytes, _)| sum.saturating_add(*bytes));
    let (_, largest) = uses.into_iter().rfind(|(_, key)| config.is_set(key))?;
    (total_bytes > limit.own_bytes as u64).then(|| {
        format!(
            "may need {} of memory with its settings, but can use only {}, so it could be killed \
             under load; lower or remove `{largest}`",
            ByteSize(total_bytes).display().iec(),
            ByteSize(limit.own_bytes as u64).display().iec()
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    fn fitted(limit_mib: usize, settings: &[(&str, &str)]) -> (Config, Option<String>) {
        let flags = settings
            .iter()
            .map(|(key, value)| ("flag", *key, (*value).to_owned()));
        let loaded = crate::config::load(None, [], &Vec::from_iter(flags));
        let (mut config, mut limit) = (loaded.unwrap().config, MemoryLimit::new(limit_mib * MIB));
        if has_scanner(&config) {
            limit = limit.shared_with_children();
        }
        fit(&mut config, limit);
        let warning = warning(&config, limit);
        (config, warning)
    }

    #[test]
    fn the_defaults_fit_every_limit_from_256_mib_on() {
        // A warning needs a configured key to name, so each case sets a harmless one.
        let settings = [("limits.list_cache_bytes", "0")];
        for limit_mib in [256, 300, 512, 1024, 2048, 65_536] {
            let (config, warning) = fitted(limit_mib, &settings);
            assert_eq!(warning, None);
            let budget_bytes = config.raw.limits.request_memory_bytes;
            assert!(budget_bytes >= 16 * MIB);
            assert_eq!(budget_bytes == 256 * MIB, limit_mib >= 2048);
        }
    }

    #[test]
    fn a_scanner_needs_its_share() {
        for (limit_mib, parallel, is_short) in
            [(256, "1", true), (384, "1", false), (512, "3", true)]
        {
            let settings = [("scan.trivy", "/trivy"), ("scan.parallel", parallel)];
            let warning = fitted(limit_mib, &settings).1;
            assert_eq!(warning.is_some(), is_short, "{limit_mib} {warning:?}");
        }
    }

    #[test]
    fn a_configured_value_stays_and_is_named_if_it_cannot_fit() {
        let settings = [
            ("limits.request_memory_bytes", "256MiB"),
            ("limits.list_cache_bytes", "1MiB"),
        ];
        let (config, warning) = fitted(256, &settings);
        assert_eq!(config.raw.limits.request_memory_bytes, 256 * MIB);
        assert!(warning.unwrap().ends_with("`limits.request_memory_bytes`"));
        assert_eq!(fitted(1536, &settings).1, None);
    }
}
