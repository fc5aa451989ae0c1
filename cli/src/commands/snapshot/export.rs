//! Implements `clusterctl snapshot export`, which writes a signed archive of images for another cluster.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use airgap::{FORMAT, Inventory, NEWEST_FORMAT, Receipt, Selection};
use archive::{Destination, Recipient, Writer, Written};
use clap::Args;
use input::counted;
use proto::admin::{ExportRequest, FinishExportRequest};
use proto::resource::SnapshotRecord;
use serde_json::json;
use trust::signing::SigningKey;

use super::inspect::{counts, savings, summary, warn_of_sparse_indexes};
use super::refused;
use crate::client::{self, CommandError, Endpoints};
use crate::hold::holding;
use crate::output::{self, Format};
use crate::platforms::PlatformFlag;
use crate::small_files::read_input;
use crate::transfer::download::Cut;
use crate::values;

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// File with the private signing key.
    #[arg(long, value_name = "FILE")]
    key: PathBuf,
    /// A new file that ends in .tar, or a new or empty directory.
    #[arg(long, value_name = "PATH", required_unless_present = "dry_run")]
    to: Option<PathBuf>,
    /// Only repositories that match, such as 'prod/*'. Repeatable.
    #[arg(long, value_name = "PATTERN", value_delimiter = ',')]
    repos: Vec<String>,
    /// Only tags that match, such as 'v*'. Repeatable. Their signatures and other attachments are included.
    #[arg(long, value_name = "PATTERN", value_delimiter = ',')]
    tags: Vec<String>,
    #[command(flatten)]
    only: PlatformFlag,
    /// Export exactly the images of this image set. The importing cluster serves them under their original names.
    #[arg(long, value_name = "NAME", conflicts_with_all = ["repos", "tags", "platforms"])]
    imageset: Option<String>,
    /// Export only the changes since an earlier snapshot. Give that snapshot's ID, or the receipt file that its import
    /// wrote. The delta keeps that snapshot's --repos, --tags, --platform or --imageset, unless you give others.
    #[arg(long, value_name = "RECEIPT|ID")]
    since: Option<String>,
    /// Fail unless --since names a snapshot that this cluster exported. A delta inherits that snapshot's selection even
    /// without this option.
    #[arg(long, requires = "since", conflicts_with_all = ["repos", "tags", "platforms", "imageset"])]
    same_selection: bool,
    /// Send changed layers as patches, even if --since names an ID instead of a receipt.
    #[arg(long, conflicts_with = "no_layer_deltas")]
    layer_deltas: bool,
    /// Send whole layers instead of patches.
    #[arg(long)]
    no_layer_deltas: bool,
    /// Split the tar into PATH.001, PATH.002, ... of at most this size, such as 4GB.
    #[arg(long, value_name = "SIZE", value_parser = values::size_bytes)]
    part_size: Option<u64>,
    /// Encrypt for this age public key, or for the keys in this file. Repeatable.
    #[arg(long, value_name = "KEY|FILE")]
    recipient: Vec<String>,
    /// Also export repositories that a placement rule confines to regions. The audit log records this override.
    #[arg(long)]
    ignore_residency: bool,
    /// Print the contents and the size, and write nothing.
    #[arg(long)]
    dry_run: bool,
}

fn receipt(since: Option<&str>) -> Result<Receipt, CommandError> {
    match since {
        None => Ok(Receipt::new(None, Vec::new())),
        // Treat the argument as a snapshot ID unless a regular file has that name. A directory with that name may be
        // the snapshot itself, and is not a receipt.
        Some(id) if Inventory::is_id(id) && id != "-" && !Path::new(id).is_file() => {
            Ok(Receipt::new(Some(id.to_owned()), Vec::new()))
        }
        Some(path) => Receipt::parse(&read_input(Path::new(path), Receipt::MAX_BYTES)?)
            .map_err(|error| refused(format!("{path}: {error}"))),
    }
}

async fn request(
    endpoints: &Endpoints,
    arguments: &Arguments,
) -> Result<ExportRequest, CommandError> {
    let receipt = receipt(arguments.since.as_deref())?;
    let wants_patches = arguments.layer_deltas
        || (receipt.reads_format >= NEWEST_FORMAT && !arguments.no_layer_deltas);
    let mut request = ExportRequest {
        repositories: arguments.repos.clone(),
        tags: arguments.tags.clone(),
        platforms: arguments.only.platforms.clone(),
        imageset: arguments.imageset.clone().unwrap_or_default(),
        base: receipt.snapshot.unwrap_or_default(),
        missing: receipt.missing.iter().map(ToString::to_string).collect(),
        ignore_residency: arguments.ignore_residency,
        is_encrypted: !arguments.recipient.is_empty(),
        dry_run: arguments.dry_run,
        max_format: if wants_patches { NEWEST_FORMAT } else { FORMAT },
    };
    if arguments.same_selection || (!request.base.is_empty() && request.imageset.is_empty()) {
        let exported = super::list::fetch(endpoints).await?.exported;
        match exported
            .into_iter()
            .find(|record| record.id == request.base)
        {
            Some(base) => inherit(&mut request, base),
            None if arguments.same_selection => {
                return Err(refused(
                    "--same-selection cannot be used, because --since names no snapshot that was exported \
                    from this cluster; export a full snapshot",
                ));
            }
            // The node refuses a base that it does not know.
            None => {}
        }
    }
    Ok(request)
}

/// Completes the selection of a delta with that of its base.
fn inherit(request: &mut ExportRequest, base: SnapshotRecord) {
    let mut lists = [
        &mut request.repositories,
        &mut request.tags,
        &mut request.platforms,
    ];
    // Print the selection for the operator to check, because it may come from an unsigned receipt and it decides which
    // images leave the cluster.
    if !base.imageset.is_empty() && lists[0].is_empty() {
        eprintln!("selection of {}: the image set {}", base.id, base.imageset);
        request.imageset = base.imageset;
        return;
    }
    for (list, kept) in lists
        .iter_mut()
        .zip([base.repositories, base.tags, base.platforms])
    {
        if list.is_empty() {
            **list = kept;
        }
    }
    let [repositories, tags, platforms] = lists.map(|list| super::list::patterns(list));
    eprintln!(
        "selection of {}: repositories {repositories}; tags {tags}; platforms {platforms}",
        base.id
    );
}

fn warn(warnings: &[String]) {
    for warning in warnings {
        eprintln!("warning: {}", output::printable(warning));
    }
}

/// Starts the export on a node and prints its warnings. This happens before anything is written, so that the operator
/// can still interrupt.
async fn cut(endpoints: &Endpoints, request: ExportRequest) -> Result<Cut, CommandError> {
    let has_all_platforms = request.platforms.is_empty();
    let cut = Cut::take(endpoints, request).await?;
    if has_all_platforms
        && cut
            .inventory
            .imageset
            .as_ref()
            .is_none_or(|set| set.platforms.is_empty())
    {
        warn_of_sparse_indexes(&cut.inventory);
    }
    warn(&cut.notes.warnings);
    Ok(cut)
}

pub(super) async fn run(
    endpoints: &Endpoints,
    format: Format,
    arguments: Arguments,
) -> Result<(), CommandError> {
    let selection = Selection {
        repositories: arguments.repos.clone(),
        tags: arguments.tags.clone(),
        ..Selection::default()
    };
    selection
        .validate()
        .map_err(|error| CommandError::Usage(error.to_string()))?;
    let key = Arc::new(SigningKey::load(&arguments.key).map_err(refused)?);
    let recipients = arguments
        .recipient
        .iter()
        .map(|text| Recipient::resolve(text));
    let to = Destination {
        path: arguments.to.clone().unwrap_or("snapshot.tar".into()),
        part_bytes: arguments.part_size,
        recipients: recipients.collect::<Result<Vec<_>, _>>()?.concat(),
    };
    if arguments.to.is_some() {
        to.check()?
    } else {
        to.check_options()?
    }
    let request = request(endpoints, &arguments).await?;
    if arguments.dry_run {
        let cut = cut(endpoints, request).await?;
        let (bytes, parts) = to.size(&cut.inventory, &cut.json, &key);
        print(
            format,
            &cut.inventory,
            &Written {
                paths: Vec::new(),
                bytes,
            },
            parts,
        );
        if format == Format::Table && !cut.notes.layers.is_empty() {
            println!(
                "this size is an upper bound: {} may be exported as smaller patches, which a dry \
                 run does not compute",
                counted(cut.notes.layers.len(), "layer")
            );
        }
        return Ok(());
    }
    let endpoints = &endpoints.with_members().await?;
    let exported = holding(endpoints, async |_| {
        write(endpoints, request, &to, &key).await
    });
    let (inventory, written) = Box::pin(exported).await?;
    record(endpoints, &inventory, &to.path).await?;
    print(
        format,
        &inventory,
        &written,
        to.part_bytes.map_or(0, |_| written.paths.len() as u64),
    );
    Ok(())
}

async fn record(
    endpoints: &Endpoints,
    inventory: &Inventory,
    path: &Path,
) -> Result<(), CommandError> {
    let finish = async || {
        let request = client::request(FinishExportRequest {
            id: inventory.id.clone(),
            saved_bytes: inventory.saved_bytes(),
        });
        Ok(client::snapshot(endpoints)
            .await?
            .finish_export(request)
            .await
            .map(drop)?)
    };
    client::insist_through_election(endpoints, finish)
        .await
        .map_err(|error| {
            refused(format!(
                "the snapshot {} is complete, but may not be usable with --since, because the \
                 cluster failed to record the export: {error}",
                path.display()
            ))
        })
}

async fn write(
    endpoints: &Endpoints,
    request: ExportRequest,
    to: &Destination,
    key: &Arc<SigningKey>,
) -> Result<(Inventory, Written), CommandError> {
    let mut cut = cut(endpoints, request).await?;
    warn(&cut.patch().await?);
    let mut writer = Writer::create(to, &cut.inventory, &std::mem::take(&mut cut.json), key)?;
    cut.write(&mut writer).await?;
    Ok((cut.inventory, writer.finish()?))
}

/// Prints the result of an export. An empty `written.paths` means that it was a dry run.
fn print(format: Format, inventory: &Inventory, written: &Written, parts: u64) {
    let paths: Vec<_> = written
        .paths
        .iter()
        .map(|path| path.to_string_lossy())
        .collect();
    let size = format!("{} ({} bytes)", output::size(written.bytes), written.bytes);
    let size = if parts == 0 {
        size
    } else {
        format!("{size} in {}", counted(parts, "part"))
    };
    let kind = inventory
        .base
        .as_ref()
        .map_or("full".to_owned(), |base| format!("changes since {base}"));
    match (format, &paths[..]) {
        (Format::Json, _) => {
            let mut json = summary(
                inventory,
                json!({ "dry_run": paths.is_empty(), "archive_bytes": written.bytes, "parts": parts, "files": paths }),
            );
            if paths.is_empty() {
                json["id"].take();
            }
            println!("{json:#}");
        }
        (Format::Table, []) => println!(
            "would export ({kind}): {}\nwould write {size}",
            counts(inventory)
        ),
        (Format::Table, [first, rest @ ..]) => {
            let last = rest
                .last()
                .map(|last| format!(" to {last}"))
                .unwrap_or_default();
            println!(
                "exported snapshot {} ({kind}): {}\nwrote {first}{last}, {size}",
                inventory.id,
                counts(inventory)
            );
            if let Some(savings) = savings(inventory) {
                println!("{savings}");
            }
        }
    }
}
