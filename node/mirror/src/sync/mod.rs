//! Sync rules: the leader copies tags from or to another registry. Progress is replicated, so the next leader resumes.

mod agreements;
mod conflicts;
mod events;
mod follow;
mod guard;
mod moves;
mod peer;
mod prune;
mod run;
mod sharing;
mod withheld;
mod worker;

use std::sync::Arc;

use access::Name;
use metadata::feature_level::OPT_OUTS_LEVEL;
use metadata::log::MetadataLog;
use metadata::pattern::RepositoryPattern;
use metadata::resource::{self, Invalid, Kind};
use oci::{RepositoryName, Tag};
use proto::resource::{SyncProgress, SyncRule, SyncRun};
use registry::Registry;
use runtime::Shutdown;

pub use self::agreements::Agreements;
pub use self::conflicts::conflict_warnings;
pub use self::peer::reply_to_peer;
pub use self::withheld::{confined, residency_problems};
use crate::cache::Cache;
pub use metadata::event::SYNC_SUBJECT_PREFIX as SUBJECT_PREFIX;
use registry::content::Local;

const PATTERNS_MAX: usize = 1000;
/// The lowest bandwidth limit that a rule may set, in bytes per second. At lower rates, connections time out between
/// chunks.
const RATE_MIN: u64 = 10_000;
/// The maximum number of failures that are listed for a full sync, and separately for event-triggered copies.
const FAILURES_LISTED: usize = 100;

/// Sync rules, by name.
pub struct Rules;
/// The progress of each sync rule, keyed by the rule's name.
pub struct Progress;

impl Kind for Rules {
    type Body = SyncRule;
    const NAME: &'static str = "sync";
    const MAX_BYTES: usize = trust::pem::RESOURCE_MAX_BYTES;

    fn feature_level(rule: &SyncRule) -> u32 {
        if rule.overwrites || rule.ignores_residency {
            OPT_OUTS_LEVEL
        } else {
            Self::FEATURE_LEVEL
        }
    }

    fn validate(name: &str, rule: &SyncRule) -> Result<(), Invalid> {
        Name::account(name)?;
        let is_prefix = |text: &&String| text.is_empty() || RepositoryName::parse(text).is_ok();
        let problem = if rule.repositories.is_empty()
            || rule.repositories.len().max(rule.tags.len()) > PATTERNS_MAX
        {
            format!(
                "the sync rule has no repository pattern, or too many patterns; give 1 to \
                 {PATTERNS_MAX} repository patterns and at most that many tag patterns"
            )
        } else if let Some(text) = rule
            .repositories
            .iter()
            .find(|text| RepositoryPattern::parse(text).is_none())
        {
            format!(
                "invalid repository pattern {text:?}: use a lower-case name, with * for any characters"
            )
        } else if let Some(text) = rule
            .tags
            .iter()
            .find(|text| Tag::parse(&text.replace('*', "x")).is_err())
        {
            format!("invalid tag pattern {text:?}: use a tag, with * for any characters")
        } else if let Some(text) = [&rule.strip_prefix, &rule.add_prefix]
            .into_iter()
            .find(|text| !is_prefix(text))
        {
            format!(
                "invalid prefix {text:?}: use the leading components of a repository name, such \
                 as team or team/apps"
            )
        } else if let Err(error) = oci::Platforms::parse(&rule.platforms) {
            error.to_string()
        } else if rule.prune && rule.is_push {
            "this sync rule pushes to another registry, and only a rule that pulls can prune"
                .to_owned()
        } else if rule.overwrites && rule.no_overwrite {
            "a sync rule cannot have both force_overwrite = true and overwrite = false".to_owned()
        } else if (1..RATE_MIN).contains(&rule.max_bytes_per_second) {
            "the rate must be at least 10kB a second; write the rate with a unit, such as 5MB"
                .to_owned()
        } else if (1..1000).contains(&rule.interval_ms) {
            "the interval must be at least 1s".to_owned()
        } else {
            return Ok(());
        };
        Err(Invalid(problem))
    }

    fn redact(body: SyncRule) -> SyncRule {
        body
    }

    fn summary(rule: &SyncRule) -> String {
        let direction = if rule.is_push { "to" } else { "from" };
        format!(
            "{:.200} {direction} {}",
            rule.repositories.join(","),
            rule.endpoint.clone().unwrap_or_default().url
        )
    }
}

impl Kind for Progress {
    type Body = SyncProgress;
    const NAME: &'static str = "sync-progress";
    const IS_BOOKKEEPING: bool = true;

    fn redact(body: SyncProgress) -> SyncProgress {
        body
    }
}

/// Whether the rule reads the event feed of its source.
pub fn follows_source(rule: &SyncRule) -> bool {
    rule.on_events && !rule.is_push
}

/// The name of a rule's secret in the vault.
pub fn secret_name(name: &str) -> String {
    format!("sync/{name}")
}

/// Compares a rule's source and destination without writing anything. Each difference is listed as a failure in the
/// result.
pub async fn verify(
    cache: &Arc<Cache>,
    rule: resource::Stored<SyncRule>,
) -> registry::content::Result<SyncRun> {
    worker::Worker::new(cache.local(), cache.clone(), rule)
        .verify()
        .await
}

/// Runs one task for each sync rule while this node is the leader, until `work` shuts down.
pub fn start(
    log: Arc<dyn MetadataLog>,
    registry: Arc<Registry>,
    cache: Arc<Cache>,
    work: &Shutdown,
) {
    let local = Local {
        log: log.clone(),
        registry,
        subject: String::new(),
    };
    let tasks = work.clone();
    let run = move |rule| worker::Worker::new(&local, cache.clone(), rule).work(tasks.clone());
    let wanted = move || resource::while_leading::<Rules>(&*log);
    runtime::try_supervise(work, "watch-sync-rules", wanted, run);
}
