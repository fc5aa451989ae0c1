//! Implements `clusterctl import`, which imports images from archives that other tools wrote.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use airgap::{PrefixMap, Selection};
use archive::foreign::Catalog;
use clap::Args;
use input::plural;
use oci::RepositoryName;
use proto::admin::ImportStatus;

use super::{refused, report};
use crate::client::{CommandError, Endpoints};
use crate::output::{Format, printable};
use crate::transfer;
use crate::transfer::import::Damage;

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// A directory, or a tar file that may be compressed with gzip, zstd, xz or bzip2; - for standard input.
    path: PathBuf,
    /// Import an OCI layout or a docker save archive into this repository, instead of the repositories that it names.
    #[arg(long, value_name = "NAME")]
    repository: Option<RepositoryName>,
    /// Only repositories that match, such as 'prod/*'. Repeatable.
    #[arg(long, value_name = "PATTERN", value_delimiter = ',')]
    repos: Vec<String>,
    /// Go ahead even if the storage looks like Harbor's, whose tags are missing or stale.
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    options: report::Options,
}

pub(crate) async fn run(
    endpoints: &Endpoints,
    format: Format,
    arguments: Arguments,
) -> Result<(), CommandError> {
    if !arguments.path.exists()
        && let Some(advice) = crate::guesses::for_import(&arguments.path.to_string_lossy())
    {
        return Err(refused(format!(
            "there is no such file or directory; {advice}"
        )));
    }
    let options = arguments.options.to_wire()?;
    let selection = Selection {
        repositories: arguments.repos,
        tags: Vec::new(),
        ..Selection::default()
    };
    let mut catalog = Catalog::open(&arguments.path, arguments.repository.as_ref(), &selection)?;
    if let Some(harm) = catalog
        .harm()
        .filter(|_| !arguments.yes && !arguments.options.dry_run)
    {
        return Err(CommandError::Harm(format!("nothing was imported: {harm}")));
    }
    let (mut damaged, mut sent) = (BTreeSet::new(), (0, 0));
    // A corrupt or unreadable blob is detected only when it is uploaded. In that case, repeat the import without the
    // images that need the blob.
    let (outcome, skipped) = loop {
        let selected = catalog.select(&damaged)?;
        let mut outcome =
            transfer::import::run(endpoints, &Arc::new(selected.archive), options.clone()).await?;
        sent = (sent.0 + outcome.blobs, sent.1 + outcome.bytes);
        if outcome.damaged.is_empty() {
            (outcome.blobs, outcome.bytes) = sent;
            outcome.report.warnings.extend(selected.warnings);
            break (outcome, selected.skipped);
        }
        for (digest, damage) in outcome.damaged {
            match damage {
                Damage::Corrupt => drop(damaged.insert(digest)),
                Damage::Unreadable(error) => catalog.mark_unreadable(digest, error),
            }
        }
    };
    for image in &skipped {
        eprintln!(
            "clusterctl: skipped {}: {}",
            printable(&image.name),
            printable(&image.reason)
        );
    }
    report::print(format, &outcome, None, &skipped, arguments.options.dry_run)?;
    if outcome.report.status() == ImportStatus::Imported {
        let map = PrefixMap::parse(&options.maps).unwrap_or_default();
        crate::commands::skipped::record(endpoints, (&arguments.path, &selection, &map), &skipped)
            .await?;
    }
    match outcome.report.missing.first() {
        Some(digest) if outcome.report.status() == ImportStatus::ContentMissing => Err(refused(
            format!("nothing was imported: {digest} is missing"),
        )),
        _ if !skipped.is_empty() => Err(refused(format!(
            "{} skipped",
            plural(skipped.len(), "image was", "images were")
        ))),
        _ => Ok(()),
    }
}
