//! Implements `clusterctl snapshot list`, which lists past exports and imports.

use proto::admin::snapshot_client::SnapshotClient;
use proto::admin::{ListSnapshotsReply, ListSnapshotsRequest};
use proto::resource::SnapshotRecord;
use serde_json::json;

use crate::client::{self, CommandError, Endpoints};
use crate::output::{self, Format};

pub(super) fn patterns(patterns: &[String]) -> String {
    if patterns.is_empty() {
        "*".to_owned()
    } else {
        patterns.join(", ")
    }
}

fn is_import(record: &SnapshotRecord) -> bool {
    !record.signer.is_empty()
}

fn direction(record: &SnapshotRecord) -> &'static str {
    if is_import(record) {
        "import"
    } else {
        "export"
    }
}

fn time(record: &SnapshotRecord) -> u64 {
    if is_import(record) {
        record.imported_unix_ms
    } else {
        record.created_unix_ms
    }
}

fn note(record: &SnapshotRecord) -> String {
    match record {
        _ if is_import(record) => format!("signed by {}", record.signer),

        SnapshotRecord {
            state_bytes: None, ..
        } => "too old for --since".to_owned(),
        _ => String::new(),
    }
}

pub(super) async fn fetch(endpoints: &Endpoints) -> Result<ListSnapshotsReply, CommandError> {
    Ok(SnapshotClient::new(endpoints.connection().await?)
        .max_decoding_message_size(client::REPLY_MAX_BYTES)
        .list_snapshots(client::request(ListSnapshotsRequest {}))
        .await?
        .into_inner())
}

pub(super) async fn run(endpoints: &Endpoints, format: Format) -> Result<(), CommandError> {
    let reply = fetch(endpoints).await?;
    let mut records = [reply.exported, reply.imported].concat();
    records.sort_by_key(time);
    let row = |record: &SnapshotRecord| {
        [
            record.id.clone(),
            direction(record).to_owned(),
            output::moment(time(record)),
            if record.base.is_empty() {
                "-".to_owned()
            } else {
                record.base.clone()
            },
            patterns(&record.repositories),
            record.tag_count.to_string(),
            output::size(record.content_bytes),
            note(record),
        ]
    };
    let json = |record: &SnapshotRecord| {
        json!({
            "id": record.id, "direction": direction(record), "base": Some(&record.base).filter(|base| !base.is_empty()),
            "created_at_unix_ms": record.created_unix_ms, "source_cluster": record.source_cluster,
            "source_revision": record.source_revision, "selection": { "repositories": record.repositories, "tags": record.tags },
            "tags": record.tag_count, "content_bytes": record.content_bytes,
            "usable_as_base": record.state_bytes.is_some(),
            "ignored_residency": record.ignored_residency, "signer": is_import(record).then_some(&record.signer),
            "platforms": record.platforms, "maps": record.maps, "imported_at_unix_ms": is_import(record).then_some(record.imported_unix_ms),
        })
    };
    output::list(
        format,
        &records,
        [
            "ID",
            "DIRECTION",
            "TIME (UTC)",
            "BASE",
            "REPOSITORIES",
            "TAGS",
            "SIZE",
            "NOTE",
        ],
        row,
        json,
    );
    Ok(())
}
