//! `clusterctl backup list`.

use std::collections::HashMap;

use serde_json::{Value, json};

use super::layout::{self, Summary};
use super::place::Place;
use crate::client::CommandError;
use crate::output::{self, Format};

/// Lists what is at the place.
pub(super) async fn run(format: Format, from: &str) -> Result<(), CommandError> {
    let place = Place::open(from)?;
    let mut found = Vec::new();
    for id in layout::backup_ids(&place).await? {
        found.push((Summary::load(&place, &id).await, id));
    }
    sort(&mut found);
    match format {
        Format::Json => println!("{:#}", Value::from_iter(found.iter().map(as_json))),
        Format::Table => println!(
            "{}",
            table(found.iter().map(|(summary, id)| row(id, summary)))
        ),
    }
    Ok(())
}

/// The last backups of several histories, as a table.
pub(super) fn choices(tips: &[&Summary]) -> comfy_table::Table {
    table(
        tips.iter()
            .map(|tip| row(&tip.id, &Ok(Some((*tip).clone())))),
    )
}

fn table(rows: impl Iterator<Item = Vec<String>>) -> comfy_table::Table {
    let mut table = output::table(&[
        "ID", "TIME", "CLUSTER", "INDEX", "BLOBS", "BYTES", "SECRET", "CA",
    ]);
    table.add_rows(rows);
    table
}

/// Registries in the order of their first IDs, and each by log index.
fn sort(found: &mut [(Loaded, String)]) {
    let mut first = HashMap::new();
    for summary in found.iter().flat_map(|(summary, _)| summary).flatten() {
        first
            .entry(summary.registry().to_owned())
            .or_insert_with(|| summary.id.clone());
    }
    found.sort_by_cached_key(|(summary, id)| match summary {
        Ok(Some(summary)) => (first.get(summary.registry()).cloned(), summary.log_index),
        Ok(None) | Err(_) => (Some(id.clone()), 0),
    });
}

type Loaded = Result<Option<Summary>, CommandError>;

fn short(id: Option<&String>) -> String {
    let id = id.filter(|id| !id.is_empty());
    id.map_or_else(|| "-".to_owned(), |id| format!("{id:.8}"))
}

fn row(id: &str, summary: &Loaded) -> Vec<String> {
    match summary {
        Ok(Some(summary)) => vec![
            id.to_owned(),
            output::moment(summary.created_at_unix_ms),
            summary.cluster_id.clone(),
            summary.log_index.to_string(),
            match summary.missing.len() {
                0 => summary.blobs.to_string(),
                missing => format!("{} ({missing} missing)", summary.blobs),
            },
            output::size(summary.blob_bytes),
            short(summary.secrets.as_ref().and_then(|one| one.key_ids.first())),
            short(summary.secrets.as_ref().map(|one| &one.ca_sha256)),
        ],
        Ok(None) => vec![id.to_owned(), "incomplete".to_owned()],
        Err(error) => vec![id.to_owned(), error.to_string()],
    }
}

fn as_json((summary, id): &(Loaded, String)) -> Value {
    match summary {
        Ok(Some(summary)) => json!({
            "id": id, "complete": true, "created_at_unix_ms": summary.created_at_unix_ms,
            "cluster_id": summary.cluster_id, "log_index": summary.log_index, "blobs": summary.blobs,
            "blob_bytes": summary.blob_bytes, "state_bytes": summary.state.bytes,
            "missing_blobs": summary.missing.len(), "registry_id": summary.registry(), "parent": summary.ancestors.last(),
            "secrets": summary.secrets,
        }),
        Ok(None) => json!({ "id": id, "complete": false }),
        Err(error) => json!({ "id": id, "complete": false, "problem": error.to_string() }),
    }
}
