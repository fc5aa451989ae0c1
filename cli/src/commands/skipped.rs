//! Implements `clusterctl skipped`, which lists and dismisses the images that an import or a sync rule could not copy.

use std::path::Path;

use airgap::{PrefixMap, Selection};
use archive::foreign::Skipped;
use clap::Subcommand;
use proto::admin::{ListRemotesRequest, RemoteName, SkippedImages};
use proto::resource::SkippedImage;
use serde_json::json;

use super::access::report;
use crate::client::{self, CommandError, Endpoints, request};
use crate::output::{self, Format};

/// The maximum number of skipped images that are reported by name. A node would not store more than this.
const REPORTED_MAX: usize = 200;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List the skipped images, each with its source and the reason.
    List,
    /// Accept that a source's images are missing, so that `health` passes again.
    Dismiss {
        /// The source as `skipped list` shows it, such as sync:old or /var/lib/registry.
        source: String,
    },
}

pub(crate) async fn run(
    endpoints: &Endpoints,
    format: Format,
    command: Command,
) -> Result<(), CommandError> {
    let Command::Dismiss { source } = command else {
        return list(endpoints, format).await;
    };
    let done = format!("dismissed the skipped images of {source}");
    let mut remotes = client::remotes(endpoints).await?;
    report(
        format,
        remotes
            .dismiss_skipped(request(RemoteName { name: source }))
            .await?,
        &done,
    );
    Ok(())
}

/// Fetches the skipped images, grouped by source.
async fn sources(endpoints: &Endpoints) -> Result<Vec<SkippedImages>, CommandError> {
    let mut remotes = client::remotes(endpoints)
        .await?
        .max_decoding_message_size(64 << 20);
    let listed = remotes.list_skipped(request(ListRemotesRequest {})).await?;
    Ok(listed.into_inner().sources)
}

async fn list(endpoints: &Endpoints, format: Format) -> Result<(), CommandError> {
    let mut sources = sources(endpoints).await?;
    sources.retain(|source| source.count > 0);
    if format == Format::Json {
        println!("{:#}", json!(sources));
        return Ok(());
    }
    let mut rows = Vec::new();
    for one in sources {
        let unnamed = one.count.saturating_sub(one.images.len() as u64);
        rows.extend(
            one.images
                .into_iter()
                .map(|image| [one.source.clone(), image.name, image.reason]),
        );
        rows.extend((unnamed > 0).then(|| {
            [
                one.source,
                format!("{unnamed} more"),
                "these images are listed in the log or output of the import or sync that skipped \
                 them"
                    .to_owned(),
            ]
        }));
    }
    output::list(
        format,
        &rows,
        ["SOURCE", "IMAGE", "REASON"],
        Clone::clone,
        |row| json!(row),
    );
    Ok(())
}

/// Tells the cluster which images an import skipped. An empty list clears the earlier report for the same source.
pub(crate) async fn record(
    endpoints: &Endpoints,
    (path, selection, map): (&Path, &Selection, &PrefixMap),
    skipped: &[Skipped],
) -> Result<(), CommandError> {
    // Record each image under its name after `--map`, so that the cluster notices if the image arrives later.
    let mapped = |name: &str| {
        let (repository, reference) = name.split_at(name.find([':', '@'])?);
        Some(format!(
            "{}{reference}",
            map.apply(&repository.parse().ok()?).ok()?
        ))
    };
    let image = |one: &Skipped| SkippedImage {
        name: mapped(&one.name).unwrap_or_else(|| one.name.clone()),
        reason: one.reason.clone(),
    };
    let is_pipe = path == Path::new("-");
    // Each import from standard input counts as a new source, so there is no earlier report to clear.
    if is_pipe && skipped.is_empty() {
        return Ok(());
    }
    let source = match path.canonicalize() {
        Ok(path) if !is_pipe => path.to_string_lossy().into_owned(),
        _ => format!(
            "stdin-{}",
            std::time::UNIX_EPOCH
                .elapsed()
                .unwrap_or_default()
                .as_secs()
        ),
    };
    let images = SkippedImages {
        // Include the `--repos` patterns in the source's name, so that importing some repositories does not replace the
        // report for the others.
        source: [source]
            .into_iter()
            .chain(selection.repositories.clone())
            .collect::<Vec<_>>()
            .join("#"),
        count: skipped.len() as u64,
        images: skipped.iter().take(REPORTED_MAX).map(image).collect(),
        ..SkippedImages::default()
    };
    let mut remotes = client::remotes(endpoints).await?;
    remotes.report_skipped(request(images)).await?;
    Ok(())
}
