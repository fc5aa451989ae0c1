//! Parses Trivy's report into a result that is small enough to store as one record in the replicated state.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use input::{InputError, Limits};
use oci::{Algorithm, Digest};
use proto::resource::{Finding, ScanResult};
use serde::Deserialize;
use serde_json::value::to_raw_value;

use super::{SEVERITIES, parse_severity};

/// The limits for parsing a report. Real reports have at most one JSON value per 30 bytes, so they reach the size limit
/// before the value limit.
pub(super) const REPORT: Limits = Limits {
    bytes: 32 << 20,
    depth: 32,
    key_bytes: 64 << 10,
    values: 2_000_000,
    tables: 400_000,
};
/// The maximum total size of the stored findings. It leaves room for the result's other fields within the size limit of
/// a record.
const FINDINGS_MAX_BYTES: usize = 200 << 10;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Report {
    /// This field is required, so that unrelated JSON is not mistaken for a report without findings.
    schema_version: u32,
    #[serde(default)]
    metadata: Metadata,
    results: Option<Vec<Scanned>>,
}

#[derive(Default, Deserialize)]
struct Metadata {
    #[serde(rename = "OS")]
    os: Option<System>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct System {
    family: String,
    name: String,
    #[serde(rename = "EOSL")]
    is_unsupported: bool,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Scanned {
    vulnerabilities: Option<Vec<Vulnerability>>,
    packages: Option<Vec<Package>>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Package {
    name: String,
    src_name: String,
}

impl Scanned {
    /// Returns the findings of one scanned target. Trivy names the source packages only in its list of all packages.
    fn into_findings(self) -> Vec<Finding> {
        let packages = self.packages.into_iter().flatten();
        let differing = packages.filter(|one| one.src_name != one.name);
        let sources = BTreeMap::from_iter(differing.map(|one| (one.name, one.src_name)));
        let finding = |found: Vulnerability| {
            let source = sources.get(&found.pkg_name);
            found.into_finding(source.map_or("", String::as_str))
        };
        self.vulnerabilities
            .into_iter()
            .flatten()
            .map(finding)
            .collect()
    }
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Vulnerability {
    #[serde(rename = "VulnerabilityID")]
    id: String,
    pkg_name: String,
    installed_version: String,
    fixed_version: String,
    severity: String,
    severity_source: String,
    title: String,
    description: String,
    /// The CVSS scores, keyed by the source that assigned them.
    #[serde(rename = "CVSS")]
    scores: BTreeMap<String, Scores>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Scores {
    v40_score: Option<f64>,
    v3_score: Option<f64>,
    v2_score: Option<f64>,
}

impl Vulnerability {
    /// Returns the CVSS score multiplied by ten. Uses the score from the source that assigned the severity if there is
    /// one, and otherwise the highest score.
    fn score(&self) -> u32 {
        let tenths = |scores: &Scores| {
            let score = scores.v40_score.or(scores.v3_score).or(scores.v2_score)?;
            (0..=100).find(|tenths| f64::from(*tenths) + 0.5 > score * 10.0)
        };
        let own = self.scores.get(&self.severity_source).and_then(tenths);
        own.or_else(|| self.scores.values().filter_map(tenths).max())
            .unwrap_or(0)
    }

    fn into_finding(self, source_package: &str) -> Finding {
        let short = |text: &str| format!("{text:.128}");
        Finding {
            severity: parse_severity(&self.severity).unwrap_or_default().into(),
            score: self.score(),
            id: short(&self.id),
            package: short(&self.pkg_name),
            source_package: short(source_package),
            installed: short(&self.installed_version),
            fixed: short(&self.fixed_version),
            description: short(if self.title.is_empty() {
                &self.description
            } else {
                &self.title
            }),
        }
    }
}

/// Parses a Trivy report. Also returns a copy of the report with `ArtifactName` set to `subject`, because Trivy sets it
/// to the scanned directory.
pub(super) fn read(report: &[u8], subject: &str) -> Result<(ScanResult, Bytes), String> {
    let result = findings(report)?;
    let renamed = || -> serde_json::Result<Bytes> {
        let (text, name) = (String::from_utf8_lossy(report), to_raw_value(subject)?);
        let mut members = BTreeMap::from_iter(input::members(&text)?);
        members.insert("ArtifactName".to_owned(), &name);
        Ok(serde_json::to_vec(&members)?.into())
    };
    Ok((result, renamed().map_err(|error| error.to_string())?))
}

fn digest_of(findings: &[Finding]) -> String {
    // Sort the findings completely, so that the digest does not depend on the order of the report.
    let encoded = findings
        .iter()
        .map(prost::Message::encode_length_delimited_to_vec);
    let bytes = Vec::from_iter(BTreeSet::from_iter(encoded).into_iter().flatten());
    Digest::of(Algorithm::Sha256, &bytes).to_string()
}

fn findings(report: &[u8]) -> Result<ScanResult, String> {
    let report = match REPORT.json::<Report>(report) {
        Ok(report) if report.schema_version == 2 => report,
        Ok(_) | Err(InputError::Json(_)) => {
            return Err("trivy's report has an unknown format".to_owned());
        }
        Err(error) => return Err(format!("trivy's report is refused: {error}")),
    };
    let found = report
        .results
        .into_iter()
        .flatten()
        .flat_map(Scanned::into_findings);
    let (mut all, mut seen) = (Vec::from_iter(found), BTreeSet::new());
    all.retain(|one| {
        seen.insert((
            [&one.id, &one.package, &one.installed, &one.fixed].map(String::clone),
            one.severity,
        ))
    });
    all.sort_by(|a, b| {
        (Reverse(a.severity), &a.id, &a.package).cmp(&(Reverse(b.severity), &b.id, &b.package))
    });
    let os = report.metadata.os.filter(|os| os.is_unsupported);
    let mut result = ScanResult {
        counts: vec![0; SEVERITIES.len()],
        has_source_packages: true,
        findings_digest: digest_of(&all),
        unsupported_os: os
            .map(|os| format!("{:.64} {:.64}", os.family, os.name))
            .unwrap_or_default(),
        ..ScanResult::default()
    };
    let mut bytes = 0;
    for finding in all {
        result.counts[finding.severity() as usize] += 1;
        bytes += finding.id.len()
            + finding.package.len()
            + finding.installed.len()
            + finding.fixed.len()
            + 16;
        if bytes <= FINDINGS_MAX_BYTES {
            result.findings.push(finding);
        } else {
            result.omitted.get_or_insert(finding.severity);
        }
    }
    // Add source packages and descriptions only if there is space left after all findings are stored. Findings come
    // first, because pulls of the image can be blocked if a finding is dropped for lack of space.
    for finding in result
        .findings
        .iter_mut()
        .filter(|one| !one.source_package.is_empty())
    {
        bytes += finding.source_package.len() + 2;
        if bytes > FINDINGS_MAX_BYTES {
            finding.source_package.clear();
            result.has_source_packages = false;
        }
    }
    for finding in &mut result.findings {
        bytes += finding.description.len() + 4;
        if bytes > FINDINGS_MAX_BYTES {
            finding.description.clear();
        }
    }
    Ok(result)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn nothing_but_a_report_is_clean_and_a_long_one_keeps_its_worst() {
        for other in ["", "{}", "null", r#"{"SchemaVersion": 3}"#] {
            assert!(findings(other.as_bytes()).is_err(), "{other}");
        }
        let severity = |number| if number == 19_999 { "CRITICAL" } else { "LOW" };
        let many: Vec<_> = (0..20_000).map(|number| json!({ "VulnerabilityID": format!("CVE-{number}"), "Severity": severity(number), "Title": "t".repeat(99) })).collect();
        let result = findings(
            json!({ "SchemaVersion": 2, "Results": [{ "Vulnerabilities": many }] })
                .to_string()
                .as_bytes(),
        )
        .unwrap();
        assert_eq!(
            (result.findings[0].id.as_str(), result.omitted),
            ("CVE-19999", Some(1))
        );
        assert_eq!(result.counts, [0, 19_999, 0, 0, 1]);
        assert!(
            result.findings.len() > 7000
                && result.findings.iter().all(|one| one.description.is_empty())
        );
    }

    #[test]
    fn a_finding_names_its_source_package_if_that_differs() {
        let report = json!({ "SchemaVersion": 2, "Results": [{
            "Packages": [{ "Name": "libssl3", "SrcName": "openssl" }, { "Name": "zlib", "SrcName": "zlib" }],
            "Vulnerabilities": [{ "VulnerabilityID": "A", "PkgName": "libssl3" }, { "VulnerabilityID": "B", "PkgName": "zlib" }],
        }] });
        let result = findings(report.to_string().as_bytes()).unwrap();
        let sources = Vec::from_iter(
            result
                .findings
                .iter()
                .map(|one| one.source_package.as_str()),
        );
        assert_eq!(
            (sources, result.has_source_packages),
            (vec!["openssl", ""], true)
        );
    }

    #[test]
    fn a_result_has_scores_and_the_end_of_support_and_the_report_names_its_image() {
        let scores =
            json!({ "nvd": { "V2Score": 5.0, "V3Score": 9.8 }, "redhat": { "V3Score": 7.1 } });
        let report = json!({
            "SchemaVersion": 2, "ArtifactName": "image", "Metadata": { "OS": { "Family": "debian", "Name": "7.11", "EOSL": true } },
            "Results": [{ "Vulnerabilities": [
                { "VulnerabilityID": "A", "SeveritySource": "redhat", "CVSS": scores, "Title": "short", "Description": "long" },
                { "VulnerabilityID": "B", "SeveritySource": "debian", "CVSS": scores, "Description": "long" },
            ] }],
        });
        let (result, renamed) = read(report.to_string().as_bytes(), "shop/api@sha256:0").unwrap();
        let found = Vec::from_iter(
            result
                .findings
                .iter()
                .map(|one| (one.score, one.description.as_str())),
        );
        assert_eq!(
            (found, result.unsupported_os.as_str()),
            (vec![(71, "short"), (98, "long")], "debian 7.11")
        );
        let renamed: serde_json::Value = serde_json::from_slice(&renamed).unwrap();
        assert_eq!(
            (&renamed["ArtifactName"], &renamed["Results"]),
            (&json!("shop/api@sha256:0"), &report["Results"])
        );
    }
}
