//! Implements `clusterctl snapshot inspect` and `clusterctl snapshot verify`, which work without a cluster.

use std::collections::BTreeSet;
use std::path::PathBuf;

use airgap::Inventory;
use archive::Archive;
use archive::parts::{self, Part};
use clap::Args;
use input::counted;
use serde_json::{Value, json};
use trust::signing::PublicKey;

use super::list::patterns;
use super::{Source, refused};
use crate::client::CommandError;
use crate::output::{self, Format};
use crate::progress::Progress;

#[derive(Debug, Args)]
pub(crate) struct Verify {
    #[command(flatten)]
    source: Source,
    /// Require that the snapshot was signed by the public key in this file.
    #[arg(long, value_name = "FILE")]
    key: Option<PathBuf>,
}

/// Returns the JSON fields that `export`, `inspect` and `verify` all print for a snapshot, merged with the fields of
/// `more`.
pub(super) fn summary(inventory: &Inventory, more: Value) -> Value {
    let mut summary = json!({
        "id": inventory.id, "base": inventory.base, "created_at_unix_ms": inventory.created_unix_ms,
        "source_cluster": inventory.source.cluster, "source_revision": inventory.source.revision,
        "selection": inventory.selection, "repositories": inventory.repositories.len(), "tags": inventory.tag_count(),
        "deletions": deletions(inventory), "manifests": inventory.manifests().count(), "blobs": inventory.blobs().count(),
        "content_bytes": inventory.content_bytes(), "format": inventory.format(), "patched_layers": inventory.patches.len(),
        "saved_bytes": inventory.saved_bytes(), "deleted_manifests": removed_manifests(inventory),
    });
    if let (Some(summary), Value::Object(more)) = (summary.as_object_mut(), more) {
        summary.extend(more);
    }
    summary
}

/// Prints a warning for each index that lacks some of its platforms, because those cannot be pulled from the importing
/// cluster.
pub(super) fn warn_of_sparse_indexes(inventory: &Inventory) {
    for repository in &inventory.repositories {
        for index in repository.manifests.iter().filter(|entry| entry.sparse) {
            let tag = repository
                .tags
                .iter()
                .find(|tag| tag.digest == index.digest);
            let reference = tag.map_or_else(
                || format!("@{}", index.digest),
                |tag| format!(":{}", tag.name),
            );
            eprintln!(
                "warning: {}{reference} lists platforms that the source does not have",
                repository.name
            );
        }
    }
}

fn deletions(inventory: &Inventory) -> usize {
    inventory
        .repositories
        .iter()
        .map(|repository| repository.deleted.len())
        .sum()
}

pub(super) fn removed_manifests(inventory: &Inventory) -> usize {
    inventory
        .repositories
        .iter()
        .flat_map(|repository| &repository.removed)
        .map(Vec::len)
        .sum()
}

pub(super) fn counts(inventory: &Inventory) -> String {
    let removed = match removed_manifests(inventory) {
        0 => String::new(),
        count => format!(", {}", counted(count, "deleted manifest")),
    };
    format!(
        "{}, {}, {}, {}, {}{removed}",
        counted(inventory.repositories.len(), "repository"),
        counted(inventory.tag_count(), "tag"),
        counted(deletions(inventory), "deletion"),
        counted(inventory.manifests().count(), "manifest"),
        counted(inventory.blobs().count(), "blob")
    )
}

pub(super) fn savings(inventory: &Inventory) -> Option<String> {
    let (layers, saved) = (
        inventory.patches.iter().map(|patch| patch.layer.size).sum(),
        inventory.saved_bytes(),
    );
    let [layers, patches, saved] = [layers, layers - saved, saved].map(output::size);
    (!inventory.patches.is_empty()).then(|| {
        format!(
            "patches stand in for {} with a full size of {layers}; the patches take {patches}, \
             which saves {saved}",
            counted(inventory.patches.len(), "layer")
        )
    })
}

fn print_unchecked(inventory: &Inventory) {
    for patch in &inventory.patches {
        println!(
            "not checked: layer {} is stored as a patch against {}, and is verified when the \
             import rebuilds it",
            patch.layer.digest, patch.base
        );
    }
}

fn print_contents(repository: &airgap::Repository) {
    let sparse = BTreeSet::from_iter(
        repository
            .manifests
            .iter()
            .filter(|entry| entry.sparse)
            .map(|entry| entry.digest),
    );
    for tag in &repository.tags {
        let note = if sparse.contains(&tag.digest) {
            "  (not all platforms)"
        } else {
            ""
        };
        println!("{}  {}:{}{note}", tag.digest, repository.name, tag.name);
    }
    for tag in &repository.deleted {
        println!("{:71}  {}:{}", "deleted", repository.name, tag.name);
    }
    for digest in repository.removed.iter().flatten() {
        println!("{:71}  {}@{digest}", "deleted", repository.name);
    }
}

fn fingerprint(archive: &Archive) -> String {
    archive
        .signature
        .as_ref()
        .map(|(_, key)| key.fingerprint())
        .unwrap_or_default()
}

pub(super) fn inspect(format: Format, source: &Source) -> Result<(), CommandError> {
    let archive = source.open()?;
    let inventory = &archive.inventory;
    if format == Format::Json {
        #[derive(serde::Serialize)]
        struct Inspected<'a> {
            #[serde(flatten)]
            summary: Value,
            contents: &'a [airgap::Repository],
        }
        let more = json!({ "fingerprint": fingerprint(&archive), "encrypted": archive.is_encrypted(), "parts": archive.parts.len(), "patches": inventory.patches });
        let inspected = Inspected {
            summary: summary(inventory, more),
            contents: &inventory.repositories,
        };
        println!(
            "{}",
            serde_json::to_string_pretty(&inspected).map_err(refused)?
        );
        return Ok(());
    }
    println!("snapshot:  {}", inventory.id);
    println!(
        "base:      {}",
        inventory.base.as_deref().unwrap_or("none (full snapshot)")
    );
    println!(
        "created:   {} UTC",
        output::moment(inventory.created_unix_ms)
    );
    println!(
        "source:    cluster {} at revision {}",
        inventory.source.cluster, inventory.source.revision
    );
    println!("signed by: {}", fingerprint(&archive));
    println!(
        "selection: repositories {}; tags {}",
        patterns(&inventory.selection.repositories),
        patterns(&inventory.selection.tags)
    );
    println!("format:    {}", inventory.format());
    if let Some(savings) = savings(inventory) {
        println!("patches:   {savings}");
    }
    println!(
        "contents:  {}, {}\n",
        counts(inventory),
        output::size(inventory.content_bytes())
    );
    inventory.repositories.iter().for_each(print_contents);
    print_unchecked(inventory);
    Ok(())
}

pub(super) fn verify(format: Format, arguments: &Verify) -> Result<(), CommandError> {
    let wanted = arguments
        .key
        .as_deref()
        .map(PublicKey::load)
        .transpose()
        .map_err(refused)?;
    let check_key = |key: &PublicKey| match wanted {
        Some(wanted) if wanted != *key => Err(refused(format!(
            "the snapshot is signed by the unknown key {}, not by {}",
            key.fingerprint(),
            wanted.fingerprint()
        ))),
        _ => Ok(key.fingerprint()),
    };
    let path = &arguments.source.snapshot;
    let (what, signer, json) = if parts::archive_of(path).is_some() {
        let part = Part::open(path)?;
        let (signer, trailer) = (check_key(&part.key)?, &part.trailer);
        part.verify()?;
        let json = json!({ "id": trailer.snapshot, "part": trailer.part, "last": trailer.last, "fingerprint": signer, "ok": true });
        (
            format!(
                "part {}{} of snapshot {}",
                trailer.part,
                if trailer.last { " (the last)" } else { "" },
                trailer.snapshot
            ),
            signer,
            json,
        )
    } else {
        let archive = arguments.source.open()?;
        archive
            .signature
            .iter()
            .try_for_each(|(_, key)| check_key(key).map(drop))?;
        let (inventory, signer) = (&archive.inventory, fingerprint(&archive));
        let progress = Progress::of_bytes("verifying", inventory.content_bytes());
        archive.verify(&inventory.files, |bytes| progress.add_bytes(bytes))?;
        drop(progress);
        if format == Format::Table {
            print_unchecked(inventory);
        }
        let unchecked = Vec::from_iter(inventory.patches.iter().map(|patch| patch.layer.digest));
        (
            format!("snapshot {}", inventory.id),
            signer.clone(),
            summary(
                inventory,
                json!({ "fingerprint": signer, "ok": true, "unchecked_layers": unchecked }),
            ),
        )
    };
    match format {
        Format::Json => println!("{json:#}"),
        Format::Table if wanted.is_some() => println!("{what} is intact, signed by {signer}"),
        Format::Table => println!(
            "{what} is intact, signed by {signer}; give --key to check that this is the right key"
        ),
    }
    Ok(())
}
