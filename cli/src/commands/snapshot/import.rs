//! Implements `clusterctl snapshot import`, which imports a signed snapshot from another cluster.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use airgap::Receipt;
use clap::Args;
use input::counted;
use oci::Digest;
use proto::admin::{ImportOptions, ImportReport, ImportStatus};

use super::{Source, refused, report};
use crate::client::{CommandError, Endpoints};
use crate::output::Format;
use crate::small_files::read_input;
use crate::transfer;

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    source: Source,
    /// Write a receipt, which tells the next `export --since` on the source cluster what was imported. An earlier
    /// receipt in this file is replaced.
    #[arg(long, value_name = "FILE")]
    receipt: Option<PathBuf>,
    #[command(flatten)]
    options: report::Options,
    /// Delete the tags, images and referrers that the source deleted. They can be restored for a limited time.
    #[arg(long)]
    prune: bool,
    /// Allow a snapshot that was already imported, or is older than an imported one. This rolls tags back to their
    /// state in the snapshot.
    #[arg(long)]
    allow_older: bool,
}

pub(super) async fn run(
    endpoints: &Endpoints,
    format: Format,
    arguments: Arguments,
) -> Result<(), CommandError> {
    let options = ImportOptions {
        prune: arguments.prune,
        allow_older: arguments.allow_older,
        ..arguments.options.to_wire()?
    };
    let dry_run = arguments.options.dry_run;
    // Check the receipt's path first, so that a bad path is not discovered only after the import has succeeded.
    arguments
        .receipt
        .as_deref()
        .filter(|_| !dry_run)
        .map(prepare)
        .transpose()?;
    let archive = Arc::new(arguments.source.open()?);
    let outcome = transfer::import::run(endpoints, &archive, options).await?;
    let (inventory, reply) = (&archive.inventory, &outcome.report);
    // The receipt is written first, because a closed pipe ends the command at its first line of output.
    let is_refused = matches!(
        reply.status(),
        ImportStatus::BaseMissing | ImportStatus::ContentMissing
    );
    let receipt = arguments
        .receipt
        .as_ref()
        .filter(|_| !dry_run && !is_refused);
    let written = receipt.map_or(Ok(()), |path| write_receipt(path, reply));
    report::print(format, &outcome, Some(&inventory.id), &[], dry_run)?;
    let removed = super::inspect::removed_manifests(inventory);
    if removed > 0 && !arguments.prune && reply.status() == ImportStatus::Imported {
        eprintln!(
            "clusterctl: the source deleted {}; to apply the deletions in this cluster too, repeat this \
             import with --prune",
            counted(removed, "manifest")
        );
    }
    let problem = match reply.status() {
        ImportStatus::BaseMissing => format!(
            "this delta builds on snapshot {}, which is missing here, so import that one first if \
             you have it",
            inventory.base.as_deref().unwrap_or_default()
        ),
        ImportStatus::ContentMissing => format!(
            "{} blobs or manifests of the base snapshot are missing here or damaged, such as {}",
            reply.missing.len(),
            reply.missing.first().map_or("", String::as_str)
        ),
        _ => return written,
    };
    let remedy = if dry_run {
        "repeat without --dry-run to write a receipt, which tells the source cluster what is \
         missing"
            .to_owned()
    } else {
        let path = arguments
            .receipt
            .unwrap_or_else(|| format!("{}.receipt.json", inventory.id).into());
        request_missing(&path, reply)
    };
    Err(refused(format!(
        "snapshot {} was not imported: {problem}; {remedy}. If no receipt can go back, see \
         deploy/docs/air-gap.md, One-way links",
        inventory.id
    )))
}

/// Writes a receipt that asks the source cluster for the missing content. Returns the operator's next step.
fn request_missing(path: &Path, reply: &ImportReport) -> String {
    match write_receipt(path, reply) {
        Ok(()) => format!(
            "take the receipt to the source and run `clusterctl snapshot export --since {}{}` there",
            path.display(),
            if reply.receipt_snapshot.is_empty() {
                " --repos ..."
            } else {
                " --same-selection"
            }
        ),
        Err(error) => format!(
            "repeat with --receipt FILE to write a receipt, which tells the source cluster \
             what is missing ({error})"
        ),
    }
}

/// Creates a temporary file in the directory of `path`. Fails if `path` exists and is neither a receipt nor an empty
/// file.
fn prepare(path: &Path) -> Result<tempfile::NamedTempFile, CommandError> {
    let is_receipt = |bytes: Vec<u8>| bytes.is_empty() || Receipt::parse(&bytes).is_ok();
    if path.exists()
        && !(path.is_file() && read_input(path, Receipt::MAX_BYTES).is_ok_and(is_receipt))
    {
        return Err(refused(format!(
            "{} exists and is not a receipt; choose another name",
            path.display()
        )));
    }
    let directory = path
        .parent()
        .filter(|parent| !parent.as_os_str().is_empty())
        .unwrap_or(Path::new("."));
    let permissions = std::os::unix::fs::PermissionsExt::from_mode(0o666);
    tempfile::Builder::new()
        .permissions(permissions)
        .tempfile_in(directory)
        .map_err(|error| refused(format!("{}: {}", path.display(), error.kind())))
}

fn write_receipt(path: &Path, reply: &ImportReport) -> Result<(), CommandError> {
    let snapshot = Some(reply.receipt_snapshot.clone()).filter(|id| !id.is_empty());
    let mut receipt = Receipt::new(
        snapshot,
        reply
            .missing
            .iter()
            .flat_map(|text| Digest::parse(text))
            .collect(),
    );
    receipt.reads_format = reply
        .reads_format
        .clamp(airgap::FORMAT, airgap::NEWEST_FORMAT);
    let mut file = prepare(path)?;
    let written = file
        .write_all(receipt.to_json().as_bytes())
        .and_then(|()| file.persist(path)?.sync_all());
    written.map_err(|error| {
        refused(format!(
            "failed to write the receipt {}: {error}",
            path.display()
        ))
    })
}
