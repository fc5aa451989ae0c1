//! Runs Trivy on a local copy of an image, so that Trivy needs no login, no certificate and no exemption from the pull
//! rules.

use std::path::Path;
use std::process::Stdio;

use bytes::Bytes;
use bytesize::ByteSize;
use futures::TryStreamExt as _;
use input::Limits;
use oci::{Algorithm, Descriptor, Digest, MediaType, RepositoryName, media_type};
use proto::resource::ScanResult;
use registry::content::{ContentError, Document, Local, Source as _};
use runtime::MemoryLimit;
use rustix::process::{Pid, Resource, Rlimit, prlimit};
use serde_json::json;
use tempfile::TempDir;
use tokio::fs;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::Command;
use tokio::sync::{RwLock, RwLockReadGuard};

use super::ScannerOptions;
use super::report::{self, REPORT};

const MESSAGES_MAX_BYTES: u64 = 1 << 20;
const DATABASE_FILES: [&str; 2] = ["trivy.db", "metadata.json"];
const DATABASE_MAX_BYTES: u64 = 16 << 30;

#[derive(Debug, thiserror::Error)]
pub(super) enum ScanError {
    #[error("the scan took longer than scan.timeout_ms")]
    Timeout,
    #[error("the scanning node's disk has no room for a copy of the image")]
    NoRoom,
    #[error("{0}")]
    Failed(String),
    /// Trivy was killed by a signal, or exited with code 2 or at least 127. A Go program ends like this when it is
    /// refused memory.
    #[error("{0}")]
    Crashed(String),
    /// This particular image cannot be scanned, although the scanner itself works.
    #[error("{0}")]
    Unscannable(String),
    #[error(transparent)]
    Content(#[from] ContentError),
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
    /// The memory that one run of Trivy may take.
    memory_bytes: u64,
    /// The digest of the layer from which the database on disk was unpacked. Scans hold the read lock, so that the
    /// database is not replaced while they run.
    database: RwLock<Option<Digest>>,
}

impl Trivy {
    pub(super) fn new(options: ScannerOptions, local: Local) -> Trivy {
        // Remove any temporary image copies that a crash left behind.
        drop(std::fs::remove_dir_all(options.directory.join("work")));
        Trivy {
            memory_bytes: (MemoryLimit::current().child_bytes / options.parallel) as u64,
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
        let work = self.work_directory().await?;
        let scan = async {
            let database = self.database(work.path()).await?;
            self.write_layout(name, image, &work.path().join("image"))
                .await?;
            let report = match self.report(work.path(), &[]).await {
                // Trivy analyses several layers and files at once, which can take several times the memory.
                Err(ScanError::Crashed(..)) => self.report(work.path(), &["--parallel=1"]).await,
                report => report,
            }?;
            let subject = format!("{name}@{}", image.digest);
            let parsed = runtime::blocking(move || report::read(&report, &subject));
            let (result, report) = parsed
                .await
                .map_err(std::io::Error::other)?
                .map_err(ScanError::Failed)?;
            // Write the corrected report back, because Trivy copies the image's name from it into the SBOM.
            fs::write(work.path().join("report.json"), &report).await?;
            let convert = [
                "convert",
                "--format=cyclonedx",
                "--output=sbom.json",
                "report.json",
            ];
            self.run(self.command(work.path()).args(convert)).await?;
            let sbom = self.read(&work.path().join("sbom.json")).await?;
            let database_unix_ms = self.database_time().await.unwrap_or(0);
            Ok((
                ScanResult {
                    database_unix_ms,
                    database_digest: database
                        .as_deref()
                        .and_then(|layer| Some(layer.as_ref()?.to_string()))
                        .unwrap_or_default(),
                    ..result
                },
                Reports { report, sbom },
            ))
        };
        let outcome = tokio::time::timeout(self.options.timeout, scan).await;
        match outcome.unwrap_or(Err(ScanError::Timeout)) {
            Err(error @ (ScanError::Failed(_) | ScanError::Crashed(..) | ScanError::Timeout))
                if self.works().await =>
            {
                Err(ScanError::Unscannable(error.to_string()))
            }
            outcome => outcome,
        }
    }

    /// Returns true if Trivy can scan an empty image. After a failed scan, this test shows whether the image is at
    /// fault, or whether the scanner or its database is broken. Trivy's exit code does not show that difference.
    async fn works(&self) -> bool {
        let probe = async {
            let work = self.work_directory().await?;
            let _database = self.database(work.path()).await?;
            let layout = work.path().join("image");
            let config = br#"{"architecture":"amd64","os":"linux","rootfs":{"type":"layers","diff_ids":[]}}"#;
            let config = write_blob(&layout, media_type::OCI_CONFIG, config).await?;
            let manifest = json!({ "schemaVersion": 2, "mediaType": media_type::OCI_MANIFEST, "config": config, "layers": [] });
            let listed = write_blob(
                &layout,
                media_type::OCI_MANIFEST,
                manifest.to_string().as_bytes(),
            )
            .await?;
            write_index(&layout, &listed).await?;
            report::read(&self.report(work.path(), &[]).await?, "").map_err(ScanError::Failed)
        };
        matches!(
            tokio::time::timeout(self.options.timeout, probe).await,
            Ok(Ok(_))
        )
    }

    async fn work_directory(&self) -> Result<TempDir> {
        fs::create_dir_all(self.options.directory.join("work")).await?;
        Ok(tempfile::tempdir_in(self.options.directory.join("work"))?)
    }

    /// Runs Trivy on the OCI layout in the subdirectory `image` of `work`, and returns the JSON report. The arguments in
    /// `overrides` take precedence over the configured ones.
    async fn report(&self, work: &Path, overrides: &[&str]) -> Result<Bytes> {
        let mut scan = self.command(work);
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
        let scanned = self
            .run(scan.args(&self.options.arguments).args(overrides))
            .await;
        scanned.map_err(|error| without_arguments(error, &self.options.arguments))?;
        self.read(&work.join("report.json")).await
    }

    /// Returns the time at which the vulnerability database was built, in Unix milliseconds. Returns `None` if that
    /// cannot be read from the local database, for example because Trivy runs with `--server`.
    async fn database_time(&self) -> Option<u64> {
        let file = self
            .read(&self.options.directory.join("db/metadata.json"))
            .await
            .ok()?;
        let metadata: serde_json::Value = Limits::SMALL.json(&file).ok()?;
        input::moment(metadata["UpdatedAt"].as_str()?, 0)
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
            // Go collects garbage more often as it nears this size, which leaves room below the hard limit.
            .env("GOMEMLIMIT", (self.memory_bytes / 4 * 3).to_string())
            .env("TMPDIR", work);
        command.envs(
            ["TRIVY_DISABLE_TELEMETRY", "TRIVY_SKIP_VERSION_CHECK"].map(|name| (name, "true")),
        );
        command
    }

    /// Runs Trivy within its memory limit.
    async fn run(&self, command: &mut Command) -> Result<()> {
        let mut child = command
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()?;
        let limit = Rlimit {
            current: Some(self.memory_bytes),
            maximum: Some(self.memory_bytes),
        };
        // The limit on data leaves out the address space that Go only reserves, and the database that Trivy maps.
        if let Some(pid) = child.id().and_then(|id| Pid::from_raw(id.cast_signed())) {
            prlimit(Some(pid), Resource::Data, limit).map_err(std::io::Error::from)?;
        }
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
        if matches!(status.code(), None | Some(2 | 127..)) {
            return Err(ScanError::Crashed(format!(
                "trivy crashed ({status}), perhaps because it needs more than the {} of memory that the \
                 node's limit leaves to a scan; it said {:?}",
                ByteSize(self.memory_bytes).display().iec(),
                format!("{:.200}", said.lines().next().unwrap_or_default())
            )));
        }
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

    async fn read(&self, path: &Path) -> Result<Bytes> {
        // A parsed report takes several times its size, and gets the memory that Trivy has just returned.
        let max_bytes = (self.memory_bytes / 8).min(REPORT.bytes as u64);
        if !fs::try_exists(path).await? {
            return Err(ScanError::Failed("Trivy wrote no report".to_owned()));
        } else if fs::metadata(path).await?.len() > max_bytes {
            return Err(ScanError::Failed(format!(
                "a report is larger than {max_bytes} bytes; see deploy/docs/scanning.md, Limits"
            )));
        }
        Ok(fs::read(path).await?.into())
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
            return Err(ScanError::Unscannable(
                "the image is larger than scan.image_max_bytes".to_owned(),
            ));
        } else if !self.local.registry.has_room_for(size_bytes).await {
            return Err(ScanError::NoRoom);
        }
        let path =
            |digest: &Digest| layout.join(format!("blobs/{}/{}", digest.algorithm(), digest.hex()));
        for algorithm in ["sha256", "sha512"] {
            fs::create_dir_all(layout.join("blobs").join(algorithm)).await?;
        }
        for blob in manifest.blobs() {
            match self.save(name, &blob.digest, &path(&blob.digest)).await {
                Err(ScanError::Content(ContentError::NotFound(_))) => {
                    let reason =
                        format!("the layer {} is not stored in this registry", blob.digest);
                    return Err(ScanError::Unscannable(reason));
                }
                saved => saved?,
            }
        }
        fs::write(path(&image.digest), &image.body).await?;
        let listed = Descriptor::new(
            image.media_type.clone(),
            image.digest,
            image.body.len() as u64,
        );
        write_index(layout, &listed).await
    }

    /// Returns a read lock on the vulnerability database, after unpacking it from this registry if it has changed.
    /// Returns `None` if no database image is configured.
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
            let unpacked = runtime::blocking(move || unpack(&archive, &directory)).await;
            unpacked
                .map_err(std::io::Error::other)?
                .map_err(|error| failed(&error))?;
            *current = Some(layer);
        }
        Ok(Some(current.downgrade()))
    }
}

async fn write_blob(layout: &Path, media_type: &str, bytes: &[u8]) -> Result<Descriptor> {
    let (digest, directory) = (
        Digest::of(Algorithm::Sha256, bytes),
        layout.join("blobs/sha256"),
    );
    fs::create_dir_all(&directory).await?;
    fs::write(directory.join(digest.hex()), bytes).await?;
    let media_type = MediaType::parse(media_type).map_err(ContentError::from)?;
    Ok(Descriptor::new(media_type, digest, bytes.len() as u64))
}

async fn write_index(layout: &Path, listed: &Descriptor) -> Result<()> {
    fs::write(
        layout.join("oci-layout"),
        r#"{"imageLayoutVersion":"1.0.0"}"#,
    )
    .await?;
    let index = json!({ "schemaVersion": 2, "manifests": [listed] });
    Ok(fs::write(layout.join("index.json"), index.to_string()).await?)
}

/// Extracts the database archive into `directory`. Only the files in `DATABASE_FILES` are written, so paths in the
/// archive cannot escape the directory.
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

/// Hides the values of the configured arguments in an error, since they may be secrets. Trivy echoes invalid arguments,
/// and its message appears in the log, `health` and debug bundles.
fn without_arguments(mut error: ScanError, arguments: &[String]) -> ScanError {
    const SECRET_MIN_BYTES: usize = 6;
    let (ScanError::Failed(message) | ScanError::Crashed(message)) = &mut error else {
        return error;
    };
    let values = arguments.iter().filter_map(|argument| {
        let value = argument
            .split_once('=')
            .map_or(&**argument, |(_, value)| value);
        (value.len() >= SECRET_MIN_BYTES && !value.starts_with("--")).then_some(value)
    });
    values.for_each(|value| *message = message.replace(value, "(hidden)"));
    error
}
