//! The `[retention]` and `[scan]` sections of the configuration. The retention and scan rules themselves are in the
//! replicated state.

use std::path::PathBuf;
use std::time::Duration;

use oci::{Reference, RepositoryName};
use policy::scan::ScannerOptions;
use serde::{Deserialize, Serialize};

use super::error::{ConfigError, invalid};
use super::{RawConfig, values};

/// The `[retention]` section of the configuration.
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct RetentionSection {
    /// The interval at which the leader applies the retention rules. If the interval is 0, the
    /// rules only run on request.
    #[serde(deserialize_with = "values::millis")]
    pub interval_ms: u64,
    /// The interval at which this node writes to the Raft log which images clients have pulled from it.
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

/// The `[scan]` section of the configuration: vulnerability scanning with Trivy.
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct ScanSection {
    /// The path or name of the Trivy executable. If it is empty, this node cannot run scans.
    pub trivy: PathBuf,
    /// Extra command-line arguments for `trivy image`.
    #[serde(deserialize_with = "values::list")]
    pub arguments: Vec<String>,
    /// The location of Trivy's vulnerability database in this registry, as `REPOSITORY:TAG`. If it is empty, Trivy
    /// downloads the database.
    pub database: String,
    /// The timeout for scanning one image.
    #[serde(deserialize_with = "values::millis")]
    pub timeout_ms: u64,
    /// The number of images that are scanned concurrently.
    pub parallel: usize,
    /// The maximum size of an image to scan. The scan of a larger image fails.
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

/// Validates the `[retention]` and `[scan]` sections and converts them to `policy::Options`.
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
    // Paths must be absolute, because Trivy runs in a different working directory.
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
