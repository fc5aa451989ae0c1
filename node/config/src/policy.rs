//! `[retention]` and `[scan]`. The rules themselves are in the replicated state.

use std::path::PathBuf;
use std::time::Duration;

use oci::{Reference, RepositoryName};
use policy::scan::ScannerOptions;
use serde::{Deserialize, Serialize};

use super::check::{ConfigError, invalid};
use super::{RawConfig, values};

/// `[retention]`
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct RetentionSection {
    /// Between two runs of the rules while this node leads; 0: only on request.
    #[serde(deserialize_with = "values::millis")]
    pub interval_ms: u64,
    /// Between two log entries that record this node's pulls.
    #[serde(deserialize_with = "values::millis")]
    pub pull_interval_ms: u64,
}

impl Default for RetentionSection {
    fn default() -> Self {
        RetentionSection {
            interval_ms: 3_600_000,
            pull_interval_ms: 60_000,
        }
    }
}

/// `[scan]`
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct ScanSection {
    /// The program; empty: no scans while this node leads.
    pub trivy: PathBuf,
    /// Added to `trivy image`.
    #[serde(deserialize_with = "values::list")]
    pub arguments: Vec<String>,
    /// Trivy's database in this registry, as `REPOSITORY:TAG`; empty: Trivy downloads it.
    pub database: String,
    /// For one image.
    #[serde(deserialize_with = "values::millis")]
    pub timeout_ms: u64,
    /// Images at once.
    pub parallel: usize,
    /// Larger images fail.
    #[serde(deserialize_with = "values::bytes")]
    pub image_max_bytes: u64,
}

impl Default for ScanSection {
    fn default() -> Self {
        ScanSection {
            trivy: PathBuf::new(),
            arguments: Vec::new(),
            database: String::new(),
            timeout_ms: 600_000,
            parallel: 1,
            image_max_bytes: 20 << 30,
        }
    }
}

/// The options of retention and scanning.
pub fn options(raw: &RawConfig) -> Result<policy::Options, ConfigError> {
    let scan = &raw.scan;
    let parts = scan.database.split_once(':');
    let database = parts.and_then(|(name, tag)| {
        RepositoryName::parse(name)
            .ok()
            .zip(Reference::parse(tag).ok())
    });
    if database.is_none() && !scan.database.is_empty() {
        return invalid(
            "scan",
            "database",
            "must be REPOSITORY:TAG in this registry, such as security/trivy-db:2",
        );
    } else if !(1..=16).contains(&scan.parallel) {
        return invalid("scan", "parallel", "must be from 1 to 16");
    } else if scan.timeout_ms == 0 {
        return invalid("scan", "timeout_ms", "must be at least 1");
    } else if !(1..=3_600_000).contains(&raw.retention.pull_interval_ms) {
        return invalid(
            "retention",
            "pull_interval_ms",
            "must be from 1 ms to 1 hour",
        );
    }
    // Trivy runs in another directory.
    let absolute = |path: PathBuf| std::path::absolute(&path).unwrap_or(path);
    Ok(policy::Options {
        retention_interval: Duration::from_millis(raw.retention.interval_ms),
        pull_interval: Duration::from_millis(raw.retention.pull_interval_ms),
        scanner: values::file(&scan.trivy).map(|program| ScannerOptions {
            program: if program.components().count() > 1 {
                absolute(program)
            } else {
                program
            },
            arguments: scan.arguments.clone(),
            database,
            directory: absolute(raw.node.data_dir.join("scanner")),
            timeout: Duration::from_millis(scan.timeout_ms),
            parallel: scan.parallel,
            image_max_bytes: scan.image_max_bytes,
        }),
    })
}
