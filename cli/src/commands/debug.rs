//! `clusterctl debug bundle`.

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use clap::Subcommand;
use flate2::write::GzEncoder;
use futures::future::join_all;
use proto::admin::diagnostics_client::DiagnosticsClient;
use proto::admin::{DiagnosticsReport, DiagnosticsRequest, Member};
use serde_json::{Value, json};

use super::{health, status};
use crate::client::{self, CommandError, Endpoints};
use crate::output::{Format, printable};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Collect status, health, jobs, metrics, settings and recent warnings of every node that responds. The command
    /// needs no quorum, and the bundle contains no secrets.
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
    let (mut files, mut missing) = (Vec::new(), Vec::new());
    let (status, refusing) = first_status(endpoints, &mut missing).await?;
    let mut nodes = Vec::new();
    if let Some((endpoints, (members, status))) = status {
        files.push(("status.json".to_owned(), format!("{status:#}\n")));
        match health::verdict(&endpoints).await {
            Ok(verdict) => {
                files.push(("health.json".to_owned(), format!("{:#}\n", json!(verdict))))
            }
            Err(error) => missing.push(format!("health: {error}")),
        }
        let named = |member: &Member| {
            (
                member.id.to_string(),
                member.grpc_address.clone(),
                endpoints.of(member),
            )
        };
        nodes.extend(members.iter().map(named));
    }
    for address in refusing {
        if nodes.iter().all(|(_, known, _)| *known != address) {
            let name = format!(
                "at-{}",
                address.replace(|c: char| !c.is_ascii_alphanumeric() && c != '.', "-")
            );
            nodes.push((name, address.clone(), endpoints.at(&address)));
        }
    }
    let reports = join_all(nodes.iter().map(|(.., node)| report(node))).await;
    for ((name, ..), report) in nodes.iter().zip(reports) {
        match report {
            Ok(report) => files.extend([
                (format!("node-{name}/settings.toml"), report.settings),
                (format!("node-{name}/metrics.txt"), report.metrics),
                (
                    format!("node-{name}/warnings.log"),
                    report.warnings.join("\n") + "\n",
                ),
            ]),
            Err(error) => missing.push(format!("node {name}: {error}")),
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
            .for_each(|line| eprintln!("clusterctl: left out of the bundle: {}", printable(line)));
        println!("wrote {}", out.display());
    }
    Ok(())
}

/// The endpoints that responded, together with the cluster's member list and its status as JSON.
type Status = (Endpoints, (Vec<Member>, Value));

/// Fetches the cluster status from the first node that provides it. Also returns the addresses of the nodes that
/// responded with an error instead, such as fenced nodes.
async fn first_status(
    endpoints: &Endpoints,
    missing: &mut Vec<String>,
) -> Result<(Option<Status>, Vec<String>), CommandError> {
    let first_error = match status::document(endpoints).await {
        Ok(document) => return Ok((Some((endpoints.clone(), document)), Vec::new())),
        Err(error @ (CommandError::Refused(_) | CommandError::Unavailable(_))) => error,
        Err(error) => return Err(error),
    };
    let mut refusing = Vec::new();
    for address in endpoints.addresses() {
        let one = endpoints.at(address);
        match status::document(&one).await {
            Ok(document) => return Ok((Some((one, document)), refusing)),
            Err(CommandError::Unreachable(_)) => {}
            Err(error) => {
                missing.push(format!("the status of {address}: {error}"));
                refusing.push(address.clone());
            }
        }
    }
    if refusing.is_empty() {
        return Err(first_error);
    }
    Ok((None, refusing))
}

async fn report(node: &Endpoints) -> Result<DiagnosticsReport, CommandError> {
    let mut client = DiagnosticsClient::new(node.channel().await?);
    Ok(client
        .report(client::request(DiagnosticsRequest {}))
        .await?
        .into_inner())
}

/// Writes `files` to the archive `out` atomically. Fails if `out` already exists.
fn write(out: &Path, files: &[(String, String)]) -> io::Result<()> {
    let file = tempfile::NamedTempFile::new_in(std::path::absolute(out)?.parent().unwrap_or(out))?;
    let mut archive = tar::Builder::new(GzEncoder::new(file, flate2::Compression::default()));
    for (name, text) in files {
        // Redact secrets on the client too, because neither the status nor the reports of older nodes have been
        // redacted.
        let text = input::scrubbed(text);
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
