//! Runs Trivy on a copy of an image, so that it needs no login, no certificate and no exemption from the rules.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::path::Path;
use std::process::Stdio;

use bytes::Bytes;
use futures::TryStreamExt as _;
use input::{InputError, Limits};
use mirror::{Document, Local, MirrorError, Source as _};
use oci::{Descriptor, Digest, RepositoryName};
use proto::resource::{Finding, ScanResult};
use serde::Deserialize;
use serde_json::json;
use tokio::fs;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::Command;
use tokio::sync::{RwLock, RwLockReadGuard};

use super::{SEVERITIES, ScannerOptions, parse_severity};

/// Real reports have a value for every 30 bytes or more.
const REPORT: Limits = Limits {
    bytes: 32 << 20,
    depth: 32,
    key_bytes: 64 << 10,
    values: 2_000_000,
    tables: 400_000,
};
const MESSAGES_MAX_BYTES: u64 = 1 << 20;
/// Leaves room for the rest of a resource.
const FINDINGS_MAX_BYTES: usize = 200 << 10;
const DATABASE_FILES: [&str; 2] = ["trivy.db", "metadata.json"];
const DATABASE_MAX_BYTES: u64 = 16 << 30;

#[derive(Debug, thiserror::Error)]
pub(super) enum ScanError {
    #[error("the scan took longer than scan.timeout_ms")]
    Timeout,
    #[error("{0}")]
    Failed(String),
    #[error(transparent)]
    Content(#[from] MirrorError),
    #[error("scan.trivy or its directory: {0}")]
    Io(#[from] std::io::Error),
}

type Result<T> = std::result::Result<T, ScanError>;

pub(super) struct Reports {
    pub(super) report: Bytes,
    pub(super) sbom: Bytes,
}

pub(super) struct Trivy {
    options: ScannerOptions,
    local: Local,
    /// The layer that the database on disk came from. Scans hold it for reading.
    database: RwLock<Option<Digest>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Report {
    /// Required, so that any other JSON is not taken for a clean report.
    schema_version: u32,
    results: Option<Vec<Scanned>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Scanned {
    vulnerabilities: Option<Vec<Vulnerability>>,
}

#[derive(Default, Deserialize, PartialEq, Eq, PartialOrd, Ord)]
#[serde(rename_all = "PascalCase", default)]
struct Vulnerability {
    #[serde(rename = "VulnerabilityID")]
    id: String,
    pkg_name: String,
    installed_version: String,
    fixed_version: String,
    severity: String,
}

impl Trivy {
    pub(super) fn new(options: ScannerOptions, local: Local) -> Trivy {
        // Copies that a crash left behind.
        drop(std::fs::remove_dir_all(options.directory.join("work")));
        Trivy {
            options,
            local,
            database: RwLock::default(),
        }
    }

    pub(super) async fn scan(
        &self,
        name: &RepositoryName,
        image: &Document,
    ) -> Result<(ScanResult, Reports)> {
        let scan = async {
            fs::create_dir_all(self.options.directory.join("work")).await?;
            let work = tempfile::tempdir_in(self.options.directory.join("work"))?;
            let (layout, report, sbom) = (
                work.path().join("image"),
                work.path().join("report.json"),
                work.path().join("sbom.json"),
            );
            let _database = self.database(work.path()).await?;
            self.write_layout(name, image, &layout).await?;
            let mut scan = self.command(work.path());
            scan.args([
                "image",
                "--scanners=vuln",
                "--format=json",
                "--list-all-pkgs",
                "--cache-backend=memory",
                "--input=image",
                "--output=report.json",
            ]);
            scan.arg(format!("--timeout={}ms", self.options.timeout.as_millis()));
            scan.args(
                self.options
                    .database
                    .iter()
                    .flat_map(|_| ["--skip-db-update", "--offline-scan"]),
            );
            run(scan.args(&self.options.arguments)).await?;
            run(self.command(work.path()).args([
                "convert",
                "--format=cyclonedx",
                "--output=sbom.json",
                "report.json",
            ]))
            .await?;
            let reports = Reports {
                report: read(&report).await?,
                sbom: read(&sbom).await?,
            };
            let parsed =
                tokio::task::spawn_blocking(move || Ok((findings(&reports.report)?, reports)));
            parsed.await.map_err(std::io::Error::other)?
        };
        tokio::time::timeout(self.options.timeout, scan)
            .await
            .map_err(|_| ScanError::Timeout)?
    }

    fn command(&self, work: &Path) -> Command {
        let mut command = Command::new(&self.options.program);
        command
            .current_dir(work)
            .stdin(Stdio::null())
            .kill_on_drop(true)
            .arg("--quiet");
        command
            .env("TRIVY_CACHE_DIR", &self.options.directory)
            .env("TMPDIR", work);
        command.envs(
            ["TRIVY_DISABLE_TELEMETRY", "TRIVY_SKIP_VERSION_CHECK"].map(|name| (name, "true")),
        );
        command
    }

    async fn save(&self, name: &RepositoryName, digest: &Digest, path: &Path) -> Result<()> {
        let (mut chunks, mut file) = (
            self.local.blob(name, digest).await?,
            fs::File::create(path).await?,
        );
        while let Some(chunk) = chunks.try_next().await? {
            file.write_all(&chunk).await?;
        }
        Ok(file.flush().await?)
    }

    async fn write_layout(
        &self,
        name: &RepositoryName,
        image: &Document,
        layout: &Path,
    ) -> Result<()> {
        let manifest = image.parse()?;
        let size_bytes = manifest
            .blobs()
            .fold(0, |sum: u64, blob| sum.saturating_add(blob.size_bytes));
        if size_bytes > self.options.image_max_bytes {
            return Err(ScanError::Failed(
                "the image is larger than scan.image_max_bytes".to_owned(),
            ));
        } else if !self.local.registry.has_room_for(size_bytes).await {
            return Err(ScanError::Failed(
                "the leader's disk has no room for a copy of the image".to_owned(),
            ));
        }
        let path =
            |digest: &Digest| layout.join(format!("blobs/{}/{}", digest.algorithm(), digest.hex()));
        for algorithm in ["sha256", "sha512"] {
            fs::create_dir_all(layout.join("blobs").join(algorithm)).await?;
        }
        for blob in manifest.blobs() {
            self.save(name, &blob.digest, &path(&blob.digest)).await?;
        }
        let listed = Descriptor::new(
            image.media_type.clone(),
            image.digest,
            image.body.len() as u64,
        );
        fs::write(path(&image.digest), &image.body).await?;
        fs::write(
            layout.join("oci-layout"),
            r#"{"imageLayoutVersion":"1.0.0"}"#,
        )
        .await?;
        Ok(fs::write(
            layout.join("index.json"),
            json!({ "schemaVersion": 2, "manifests": [listed] }).to_string(),
        )
        .await?)
    }

    /// Unpacks the database from this registry when its tag has moved.
    async fn database(&self, work: &Path) -> Result<Option<RwLockReadGuard<'_, Option<Digest>>>> {
        let Some((name, reference)) = &self.options.database else {
            return Ok(None);
        };
        let failed = |reason: &dyn std::fmt::Display| {
            ScanError::Failed(format!("scan.database {name}:{reference}: {reason}"))
        };
        let manifest = self
            .local
            .manifest(name, reference)
            .await
            .and_then(|document| document.parse())
            .map_err(|error| failed(&error))?;
        let layer = manifest
            .layers()
            .first()
            .ok_or_else(|| failed(&"it has no layer"))?
            .digest;
        let current = self.database.read().await;
        if *current == Some(layer) {
            return Ok(Some(current));
        }
        drop(current);
        let mut current = self.database.write().await;
        if *current != Some(layer) {
            *current = None;
            let (archive, directory) = (work.join("db.tar.gz"), self.options.directory.join("db"));
            self.save(name, &layer, &archive).await?;
            let unpacked = tokio::task::spawn_blocking(move || unpack(&archive, &directory)).await;
            unpacked
                .map_err(std::io::Error::other)?
                .map_err(|error| failed(&error))?;
            *current = Some(layer);
        }
        Ok(Some(current.downgrade()))
    }
}

/// Only the two known names are written, whatever paths the archive has.
fn unpack(archive: &Path, directory: &Path) -> std::io::Result<()> {
    drop(std::fs::remove_dir_all(directory));
    std::fs::create_dir_all(directory)?;
    let unzipped = std::io::Read::take(
        flate2::read::GzDecoder::new(std::fs::File::open(archive)?),
        DATABASE_MAX_BYTES,
    );
    for entry in tar::Archive::new(unzipped).entries()? {
        let mut entry = entry?;
        let path = entry.path()?.into_owned();
        if let Some(name) = DATABASE_FILES.iter().find(|name| path.ends_with(name)) {
            std::io::copy(
                &mut entry,
                &mut std::fs::File::create(directory.join(name))?,
            )?;
        }
    }
    Ok(())
}

async fn run(command: &mut Command) -> Result<()> {
    let mut child = command
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()?;
    let mut said = Vec::new();
    if let Some(mut stderr) = child.stderr.take() {
        (&mut stderr)
            .take(MESSAGES_MAX_BYTES)
            .read_to_end(&mut said)
            .await?;
        tokio::io::copy(&mut stderr, &mut tokio::io::sink()).await?;
    }
    let status = child.wait().await?;
    if status.success() {
        return Ok(());
    }
    let said = String::from_utf8_lossy(&said);
    let said: Vec<&str> = said
        .split_whitespace()
        .skip_while(|word| *word != "FATAL")
        .take(120)
        .collect();
    Err(ScanError::Failed(format!(
        "trivy ended with {status}: {}",
        said.join(" ")
    )))
}

async fn read(path: &Path) -> Result<Bytes> {
    if fs::metadata(path).await?.len() > REPORT.bytes as u64 {
        return Err(ScanError::Failed(format!(
            "a report is larger than {} bytes",
            REPORT.bytes
        )));
    }
    Ok(fs::read(path).await?.into())
}

fn findings(report: &[u8]) -> Result<ScanResult> {
    let report = match REPORT.json::<Report>(report) {
        Ok(report) if report.schema_version == 2 => report,
        Ok(_) | Err(InputError::Json(_)) => {
            return Err(ScanError::Failed(
                "trivy's report has an unknown format".to_owned(),
            ));
        }
        Err(error) => {
            return Err(ScanError::Failed(format!(
                "trivy's report is refused: {error}"
            )));
        }
    };
    let distinct: BTreeSet<Vulnerability> = report
        .results
        .into_iter()
        .flatten()
        .filter_map(|one| one.vulnerabilities)
        .flatten()
        .collect();
    let short = |text: String| format!("{text:.128}");
    let mut all: Vec<Finding> = distinct
        .into_iter()
        .map(|one| Finding {
            severity: parse_severity(&one.severity).unwrap_or_default().into(),
            id: short(one.id),
            package: short(one.pkg_name),
            installed: short(one.installed_version),
            fixed: short(one.fixed_version),
        })
        .collect();
    all.sort_by_key(|finding| Reverse(finding.severity));
    let (mut result, mut bytes) = (
        ScanResult {
            counts: vec![0; SEVERITIES.len()],
            ..ScanResult::default()
        },
        0,
    );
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
    Ok(result)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_but_a_report_is_clean_and_a_long_one_keeps_its_worst() {
        for other in ["", "{}", "null", r#"{"SchemaVersion": 3}"#] {
            assert!(findings(other.as_bytes()).is_err(), "{other}");
        }
        let severity = |number| if number == 19_999 { "CRITICAL" } else { "LOW" };
        let many: Vec<_> = (0..20_000).map(|number| json!({ "VulnerabilityID": format!("CVE-{number}"), "Severity": severity(number) })).collect();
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
    }
}
