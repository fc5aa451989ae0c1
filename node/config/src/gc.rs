//! `[gc]`: how long what nothing needs is kept, and how often it is looked for.

use std::time::Duration;

use registry::GcOptions;
use registry::gc::{RepositoryPattern, UntaggedRule};
use serde::{Deserialize, Serialize};

use super::ConfigError;
use super::error::invalid;
use super::values;

/// `[gc]`
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct GcSection {
    /// Whether the leader collects by itself. `clusterctl gc run` works either way.
    #[serde(deserialize_with = "values::flag")]
    pub enabled: bool,
    /// Between two rounds.
    #[serde(deserialize_with = "values::millis")]
    pub interval_ms: u64,
    /// How long a blob that no manifest names stays in its repository (log time).
    #[serde(deserialize_with = "values::period")]
    pub grace_ms: u64,
    /// How long a blob that no repository has waits before it is condemned (log time).
    #[serde(deserialize_with = "values::period")]
    pub condemn_delay_ms: u64,
    /// How long a condemned blob waits before it is deleted (log time).
    #[serde(deserialize_with = "values::period")]
    pub quarantine_ms: u64,
    /// How long a deleted tag or manifest can be restored (log time).
    #[serde(deserialize_with = "values::period")]
    pub undelete_ms: u64,
    /// Items that one log entry of garbage collection may handle.
    pub step_budget: u32,
    /// Shortest time between two scans of all manifests that confirm what is about to be deleted.
    #[serde(deserialize_with = "values::millis")]
    pub verify_interval_ms: u64,
    /// Between two walks over the blobs of this node.
    #[serde(deserialize_with = "values::millis")]
    pub walk_interval_ms: u64,
    /// Repositories whose untagged manifests are deleted. None unless named.
    pub untagged: Vec<Untagged>,
    /// Whether untagged manifests that referred to a deleted one, such as signatures, are deleted after `grace_ms`.
    #[serde(deserialize_with = "values::flag")]
    pub referrers: bool,
}

/// One entry of `gc.untagged`.
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Untagged {
    /// Repository names; `*` stands for any characters, `/` included.
    pub pattern: String,
    /// How long a manifest must have been without a tag (log time).
    #[serde(deserialize_with = "values::period")]
    pub min_age_ms: u64,
    /// A manifest that a client has pulled within this time is spared. The default is seven days, and 0 spares none.
    #[serde(default = "in_use_ms", deserialize_with = "values::period")]
    pub pulled_within_ms: u64,
}

fn in_use_ms() -> u64 {
    metadata::pulls::IN_USE_MS
}

impl Default for GcSection {
    fn default() -> Self {
        GcSection {
            enabled: true,
            interval_ms: 10_000,
            grace_ms: 86_400_000,
            condemn_delay_ms: 0,
            quarantine_ms: 3_600_000,
            undelete_ms: 86_400_000,
            step_budget: 500,
            verify_interval_ms: 600_000,
            walk_interval_ms: 3_600_000,
            untagged: Vec::new(),
            referrers: true,
        }
    }
}

/// Largest `gc.step_budget`: one entry must not hold up those behind it.
const STEP_CEILING: u32 = 5_000;

impl GcSection {
    /// What the registry is told, once it makes sense.
    pub(super) fn check(&self) -> Result<GcOptions, ConfigError> {
        for (key, value) in [
            ("interval_ms", self.interval_ms),
            ("walk_interval_ms", self.walk_interval_ms),
        ] {
            if value < 100 {
                return invalid("gc", key, "must be at least 100");
            }
        }
        if self.step_budget == 0 || self.step_budget > STEP_CEILING {
            let message = format!("must be from 1 to {STEP_CEILING}");
            return invalid("gc", "step_budget", message);
        }
        let rules = self.untagged.iter().map(|rule| {
            match RepositoryPattern::parse(&rule.pattern) {
                Some(pattern) => Ok(UntaggedRule {
                    pattern,
                    min_age_ms: rule.min_age_ms, pulled_within_ms: rule.pulled_within_ms,
                    only_referrers: false,
                }),
                None => invalid(
                    "gc",
                    "untagged",
                    format!(
                        "{:?} is not a valid repository pattern: use lower-case names with * as a wildcard",
                        rule.pattern
                    ),
                ),
            }
        });
        let referrers = RepositoryPattern::parse("*").filter(|_| self.referrers);
        let referrers = referrers.map(|pattern| {
            Ok(UntaggedRule {
                pattern,
                min_age_ms: self.grace_ms,
                pulled_within_ms: 0,
                only_referrers: true,
            })
        });
        Ok(GcOptions {
            is_automatic: self.enabled,
            interval: Duration::from_millis(self.interval_ms),
            grace_ms: self.grace_ms,
            condemn_delay_ms: self.condemn_delay_ms,
            quarantine_ms: self.quarantine_ms,
            undelete_ms: self.undelete_ms,
            step_budget: self.step_budget,
            verify_interval: Duration::from_millis(self.verify_interval_ms),
            walk_interval: Duration::from_millis(self.walk_interval_ms),
            untagged: rules.chain(referrers).collect::<Result<_, _>>()?,
            ..GcOptions::default()
        })
    }
}
