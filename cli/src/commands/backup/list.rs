//! `clusterctl backup list`.

use serde_json::{Value, json};

use super::layout::{BACKUPS, Summary};
use super::place::Place;
use crate::client::CommandError;
use crate::output::{self, Format};

/// Lists what is at the place.
pub(super) async fn run(format: Format, from: &str) -> Result<(), CommandError> {
    let place = Place::open(from)?;
    let mut found = Vec::new();
    for id in place.folders(BACKUPS).await? {
        found.push((Summary::load(&place, &id).await, id));
    }
    match format {
        Format::Json => println!("{:#}", Value::from_iter(found.iter().map(as_json))),
        Format::Table => {
            let columns = ["ID", "TIME", "CLUSTER", "INDEX", "BLOBS", "BYTES"];
            let mut table = output::table(&columns);
            for (summary, id) in &found {
                table.add_row(row(id, summary));
            }
            println!("{table}");
        }
    }
    Ok(())
}

/// The ID of the newest complete backup. It never guesses: not past an unreadable one, nor between two clusters.
pub(super) async fn latest(place: &Place) -> Result<String, CommandError> {
    let mut complete: Vec<Summary> = Vec::new();
    for id in place.folders(BACKUPS).await? {
        complete.extend(Summary::load(place, &id).await?);
    }
    complete.sort_by_key(|summary| summary.created_at_unix_ms);
    let newest = complete.pop().ok_or_else(|| {
        CommandError::Refused("the backup store has no complete backup".to_owned())
    })?;
    // A restored cluster has a new ID and continues the store, so only backups that interleave are ambiguous.
    let mut earlier = complete
        .iter()
        .skip_while(|summary| summary.cluster_id != newest.cluster_id);
    if earlier.any(|summary| summary.cluster_id != newest.cluster_id) {
        return Err(CommandError::Refused(
            "several clusters write to this backup store; choose an ID from `backup list`"
                .to_owned(),
        ));
    }
    Ok(newest.id)
}

type Loaded = Result<Option<Summary>, CommandError>;

fn row(id: &str, summary: &Loaded) -> Vec<String> {
    match summary {
        Ok(Some(summary)) => vec![
            id.to_owned(),
            output::moment(summary.created_at_unix_ms),
            summary.cluster_id.clone(),
            summary.log_index.to_string(),
            summary.blobs.to_string(),
            output::size(summary.blob_bytes),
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
            "missing_blobs": summary.missing.len(),
        }),
        Ok(None) => json!({ "id": id, "complete": false }),
        Err(error) => json!({ "id": id, "complete": false, "problem": error.to_string() }),
    }
}
