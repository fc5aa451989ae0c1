//! `clusterctl debug bundle`.

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use clap::Subcommand;
use flate2::write::GzEncoder;
use futures::future::join_all;
use proto::admin::diagnostics_client::DiagnosticsClient;
use proto::admin::{DiagnosticsReport, DiagnosticsRequest, Member};
use serde_json::json;

use super::{health, status};
use crate::client::{self, CommandError, Endpoints};
use crate::output::{Format, printable};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Collect status, health, jobs, metrics, settings and recent warnings of every node that responds. It needs no
    /// quorum, and contains no secret.
    Bundle {
        /// The .tar.gz file to create.
        #[arg(long, value_name = "FILE")]
        out: PathBuf,
    },
}

pub(crate) async fn run(
    endpoints: &Endpoints,
    format: Format,
    Command::Bundle { out }: Command,
) -> Result<(), CommandError> {
    let (members, status) = status::document(endpoints).await?;
    let reports = join_all(members.iter().map(|member| report(endpoints, member)));
    let (reports, verdict) = tokio::join!(reports, health::any_verdict(endpoints));
    let (mut files, mut missing) = (
        vec![("status.json".to_owned(), format!("{status:#}\n"))],
        Vec::new(),
    );
    match verdict {
        Ok(verdict) => files.push(("health.json".to_owned(), format!("{:#}\n", json!(verdict)))),
        Err(error) => missing.push(format!("health: {error}")),
    }
    for (Member { id, .. }, report) in members.iter().zip(reports) {
        match report {
            Ok(report) => files.extend([
                (format!("node-{id}/settings.toml"), report.settings),
                (format!("node-{id}/metrics.txt"), report.metrics),
                (
                    format!("node-{id}/warnings.log"),
                    report.warnings.join("\n") + "\n",
                ),
            ]),
            Err(error) => missing.push(format!("node {id}: {error}")),
        }
    }
    files.extend(
        (!missing.is_empty()).then(|| ("missing.txt".to_owned(), missing.join("\n") + "\n")),
    );
    write(&out, &files)
        .map_err(|error| CommandError::Refused(format!("{}: {error}", out.display())))?;
    if format == Format::Json {
        println!(
            "{:#}",
            json!({ "file": out.to_string_lossy(), "missing": missing })
        );
    } else {
        missing
            .iter()
            .for_each(|line| eprintln!("clusterctl: left out {}", printable(line)));
        println!("wrote {}", out.display());
    }
    Ok(())
}

async fn report(endpoints: &Endpoints, member: &Member) -> Result<DiagnosticsReport, CommandError> {
    let mut client = DiagnosticsClient::new(endpoints.of(member).channel().await?);
    Ok(client
        .report(client::request(DiagnosticsRequest {}))
        .await?
        .into_inner())
}

/// The file appears whole or not at all, and replaces none.
fn write(out: &Path, files: &[(String, String)]) -> io::Result<()> {
    let file = tempfile::NamedTempFile::new_in(std::path::absolute(out)?.parent().unwrap_or(out))?;
    let mut archive = tar::Builder::new(GzEncoder::new(file, flate2::Compression::default()));
    for (name, text) in files {
        let mut header = tar::Header::new_ustar();
        header.set_size(text.len() as u64);
        header.set_mode(0o644);
        header.set_mtime(
            SystemTime::now()
                .duration_since(UNIX_EPOCH)
                .unwrap_or_default()
                .as_secs(),
        );
        archive.append_data(&mut header, format!("argosy-debug/{name}"), text.as_bytes())?;
    }
    let mut file = archive.into_inner()?.finish()?;
    file.flush()?;
    file.persist_noclobber(out)
        .map(drop)
        .map_err(|failure| failure.error)
}
