//! Runs vulnerability scans. Scan rules use only the results that the scanner has written to the replicated state. The
//! scanner also attaches reports to images, but those reports are only for other tools.

mod attempts;
mod due;
mod overview;
mod pending;
mod queue;
mod refusals;
mod report;
mod results;
mod share;
mod stale;
#[cfg(test)]
mod tests;
mod trivy;
mod worker;

use std::ops::ControlFlow;
use std::path::PathBuf;
use std::time::Duration;

use metadata::feature_level::UNFIXED_LEVEL;
use metadata::figures::DAY_MS;
use metadata::policy::{ScanResults, image_name};
use metadata::query;
use metadata::resource::{self, Stored};
use metadata::view::{MetadataView, ViewError};
use oci::{Digest, Reference, RepositoryName};
use proto::admin::{AffectedImage, AffectedImages, ImageScan, ShownFinding};
use proto::resource::{Finding, ScanDatabase, ScanRequest, ScanResult, ScanRule, Severity};

use self::overview::tags_above;
pub use self::overview::{Overview, severity_counts};
pub use self::pending::rescan_ms;
pub use self::results::counts_of;
use self::results::{result, visit_scanned};
pub use self::stale::Refresh;
use crate::platforms::Platform;
use crate::{Pull, class, gate};

type Read<T> = std::result::Result<T, ViewError>;

/// The name of each [`Severity`], indexed by its numeric value.
pub const SEVERITIES: [&str; 5] = ["unknown", "low", "medium", "high", "critical"];
const AFFECTED_PAGE: usize = 500;
/// The age at which a vulnerability database counts as outdated. This age is long enough for air-gapped sites that
/// import the database once a week.
const STALE_DATABASE_MS: u64 = 14 * DAY_MS;

metadata::plain_kind! {
    /// Scan rules, by repository pattern.
    pub Scans(ScanRule) = "scan",
    fn summary(rule: &ScanRule) -> String {
        let allowed: Vec<&str> = rule.allowed.iter().map(|one| one.id.as_str()).collect();
        let exempt = gate::exempt_summary(&rule.exempt);
        let allow = if allowed.is_empty() { "" } else { ", allow " };
        let unfixed = if rule.ignores_unfixed { ", ignore unfixed" } else { "" };
        format!("block {}{unfixed}{allow}{:.1000}{exempt}", rule.block.map_or("nothing", severity_name), allowed.join(","))
    }
    fn feature_level(rule: &ScanRule) -> u32 {
        if rule.scans_once {
            return metadata::feature_level::OPT_OUTS_LEVEL;
        }
        if rule.ignores_unfixed { UNFIXED_LEVEL } else { Self::FEATURE_LEVEL }
    }
}
metadata::plain_kind! {
    Requests(ScanRequest) = "scan-request", const IS_BOOKKEEPING: bool = true;
}

metadata::plain_kind! {
    Database(ScanDatabase) = "scan-database", const IS_BOOKKEEPING: bool = true;
}

/// Returns a health warning if there are scan rules and the latest scan used an outdated vulnerability database.
pub fn stale_database(view: &dyn MetadataView, now_ms: u64) -> Read<Option<String>> {
    let has_rules = !resource::list::<Scans>(view, "", None, 1)?.is_empty();
    let database = resource::get::<Database>(view, resource::SINGLETON)?;
    Ok(database.filter(|one| has_rules && one.body.is_stale).map(|one| {
        let days = now_ms.saturating_sub(one.body.built_unix_ms) / DAY_MS;
        format!("the latest scan used a vulnerability database that is {days} days old; update the database, and scan an image again with `clusterctl scan run`")
    }))
}

/// The settings for running Trivy on this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScannerOptions {
    /// The path of the Trivy executable.
    pub program: PathBuf,
    /// Extra arguments for `trivy image`.
    pub arguments: Vec<String>,
    /// The image in this registry that holds Trivy's database. If `None`, Trivy downloads the database itself.
    pub database: Option<(RepositoryName, Reference)>,
    /// The directory that holds the database, and a temporary copy of each image that is being scanned.
    pub directory: PathBuf,
    /// The time limit for scanning one image.
    pub timeout: Duration,
    /// The maximum number of images that are scanned at once.
    pub parallel: usize,
    /// The size of the largest image that can be scanned. Scans of larger images fail.
    pub image_max_bytes: u64,
}

/// Returns the lower-case name of a severity, such as `high`.
pub fn severity_name(severity: i32) -> &'static str {
    usize::try_from(severity)
        .ok()
        .and_then(|at| SEVERITIES.get(at))
        .unwrap_or(&SEVERITIES[0])
}

/// Parses the name of a severity, ignoring case.
pub fn parse_severity(text: &str) -> Option<Severity> {
    Severity::from_str_name(&format!("SEVERITY_{}", text.trim().to_uppercase()))
}

pub(crate) fn refusal(
    view: &dyn MetadataView,
    pull: &Pull<'_>,
    platform: &Platform,
    rules: &[&Stored<ScanRule>],
    now_ms: u64,
) -> Read<Option<String>> {
    let result = result(view, pull.repository, &platform.digest)?;
    if result.scanned_unix_ms == 0 && !platform.needs_scan {
        return Ok(None);
    }
    let is_unscannable_model = result.scanned_unix_ms == 0
        && result.is_unscannable
        && query::parsed_manifest(view, pull.repository, &platform.digest)?
            .is_some_and(|manifest| class::claims_to_be_model(&manifest));
    Ok(rules.iter().find_map(|rule| {
        let mut reason = objection(&rule.body, &result, now_ms)?;
        if is_unscannable_model {
            reason += &format!(
                ". The image looks like a machine-learning model, but scan rules apply to it because its config would \
                 let a runtime start it. To serve it, replace the scan rule {} with rules that do not cover {}",
                rule.name, pull.repository
            );
        }
        let what = if platform.digest == pull.digest {
            "the image".to_owned()
        } else {
            format!("the platform {} of the index", platform.digest)
        };
        Some(format!(
            "the scan rule {} blocks {what}: {reason}",
            rule.name
        ))
    }))
}

fn allows(rule: &ScanRule, finding: &Finding, now_ms: u64) -> bool {
    let is_severe = rule.block.is_some_and(|least| finding.severity >= least);
    let mut allowed = rule.allowed.iter();
    (is_severe && rule.ignores_unfixed && finding.fixed.is_empty())
        || allowed.any(|one| one.id.eq_ignore_ascii_case(&finding.id) && now_ms < one.until_unix_ms)
}

fn objection(rule: &ScanRule, result: &ScanResult, now_ms: u64) -> Option<String> {
    let least = rule.block?;
    let mut severe = result
        .findings
        .iter()
        .take_while(|finding| finding.severity >= least);
    Some(
        match severe.find(|finding| !allows(rule, finding, now_ms)) {
            Some(finding) => format!(
                "it has {} ({}) in {}",
                finding.id,
                severity_name(finding.severity),
                finding.package
            ),
            None if result.omitted.is_some_and(|severity| severity >= least) => {
                "it has too many findings".to_owned()
            }
            // After a failed rescan, the previous result stays valid, so that a single failure does not block pulls. If
            // the rule has a scan interval, that result expires when it is two intervals old.
            None if !result.error.is_empty()
                && (1..now_ms.saturating_sub(result.scanned_unix_ms) / 2)
                    .contains(&rule.interval_ms) =>
            {
                "its scan failed".to_owned()
            }
            None if result.scanned_unix_ms > 0 => return None,
            None if result.error.is_empty() => "it has not been scanned yet".to_owned(),
            None => "its scan failed".to_owned(),
        },
    )
}

fn shown(finding: Finding, rules: &[Stored<ScanRule>], now_ms: u64) -> ShownFinding {
    let (allowing, others): (Vec<_>, Vec<_>) = rules
        .iter()
        .partition(|rule| allows(&rule.body, &finding, now_ms));
    let blocks = |rule: &&Stored<ScanRule>| {
        rule.body
            .block
            .is_some_and(|least| finding.severity >= least)
    };
    ShownFinding {
        is_allowed: !allowing.is_empty() && !others.iter().any(blocks),
        score: if finding.score == 0 {
            String::new()
        } else {
            format!("{}.{}", finding.score / 10, finding.score % 10)
        },
        description: finding.description,
        severity: severity_name(finding.severity).to_owned(),
        id: finding.id,
        package: finding.package,
        source_package: finding.source_package,
        installed: finding.installed,
        fixed: finding.fixed,
    }
}

/// Returns false if no image of the repository can be waiting for a scan.
pub fn is_expected(view: &dyn MetadataView, name: &RepositoryName) -> Read<bool> {
    Ok(!metadata::policy::matching::<Scans>(view, name)?.is_empty()
        || !resource::list::<Requests>(view, "", None, 1)?.is_empty())
}

/// Returns the scan result that applies to a manifest, with its findings.
pub fn show(
    view: &dyn MetadataView,
    name: &RepositoryName,
    digest: &Digest,
    now_ms: u64,
) -> Read<ImageScan> {
    let rules = metadata::policy::matching::<Scans>(view, name)?;
    let result = result(view, name, digest)?;
    let state = match (
        resource::get::<Requests>(view, &image_name(name, digest))?,
        result.scanned_unix_ms,
    ) {
        (Some(_), _) => "queued",
        (None, 0) if result.error.is_empty() => "none",
        (None, 0) => "failed",
        (None, _) => "scanned",
    };
    let counts = result
        .counts
        .iter()
        .zip(SEVERITIES)
        .rev()
        .filter(|(count, _)| **count > 0);
    let summary = counts
        .map(|(count, name)| format!("{count} {name}"))
        .reduce(|all, one| format!("{all}, {one}"));
    let summary = match (summary, result.unsupported_os.as_str()) {
        (None, "") if result.scanned_unix_ms > 0 => "no findings".to_owned(),
        (summary, "") => summary.unwrap_or_default(),
        (None, os) => format!("vulnerabilities are unknown, because {os} is out of support"),
        (Some(summary), os) => {
            format!("{summary}; there may be more vulnerabilities, because {os} is out of support")
        }
    };
    Ok(ImageScan {
        digest: digest.to_string(),
        state: state.to_owned(),
        summary,
        database_unix_ms: result.database_unix_ms,
        unsupported_os: result.unsupported_os,
        scanned_unix_ms: result.scanned_unix_ms,
        error: result.error,
        findings: result
            .findings
            .into_iter()
            .map(|one| shown(one, &rules, now_ms))
            .collect(),
    })
}

/// Like [`affected_at`], but ignores the rules' lists of allowed vulnerabilities.
pub fn affected(
    view: &dyn MetadataView,
    id: &str,
    after: &str,
    is_visible: impl Fn(&RepositoryName) -> bool,
) -> Read<AffectedImages> {
    affected_at(view, id, after, u64::MAX, is_visible)
}

/// Returns a page of the stored images that have a finding for `id`, which may be a vulnerability ID, a package or a
/// source package. If an image's list of findings was truncated, the image is included too, because it may be affected.
/// Only repositories that pass `is_visible` are searched.
pub fn affected_at(
    view: &dyn MetadataView,
    id: &str,
    after: &str,
    now_ms: u64,
    is_visible: impl Fn(&RepositoryName) -> bool,
) -> Read<AffectedImages> {
    let mut page = AffectedImages::default();
    let is_match = |finding: &Finding| {
        [&finding.id, &finding.package, &finding.source_package]
            .iter()
            .any(|text| text.eq_ignore_ascii_case(id))
    };
    let may_be_affected =
        |result: &ScanResult| result.omitted.is_some() || result.findings.iter().any(is_match);
    visit_scanned::<ScanResults>(view, after, may_be_affected, |repository, digest| {
        if !is_visible(&repository) {
            return Ok(ControlFlow::Continue(()));
        }
        let result = result(view, &repository, &digest)?;
        let finding = result.findings.into_iter().find(is_match);
        if finding.is_some() || result.omitted.is_some() {
            let rules = metadata::policy::matching::<Scans>(view, &repository)?;
            page.images.push(AffectedImage {
                repository: repository.to_string(),
                digest: digest.to_string(),
                tags: tags_above(view, &repository, digest)?,
                finding: finding.map(|one| shown(one, &rules, now_ms)),
            });
        }
        if page.images.len() < AFFECTED_PAGE {
            return Ok(ControlFlow::Continue(()));
        }
        // The cursor is returned to the caller, so it must name an image that the caller may see.
        page.next = image_name(&repository, &digest);
        Ok(ControlFlow::Break(()))
    })?;
    Ok(page)
}
