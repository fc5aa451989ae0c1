//! The resource kinds of snapshots.

use airgap::{Inventory, Selection};
use metadata::resource::{Invalid, Kind};
use proto::resource::{SnapshotRecord, SnapshotStateChunk, TrustedKey};
use trust::signing::PublicKey;

/// The resource kind for the public keys whose signed snapshots may be imported.
pub struct TrustedKeys;
pub(super) struct Exports;
pub(super) struct Imports;
pub(super) struct StateChunks;

impl Kind for TrustedKeys {
    type Body = TrustedKey;
    const NAME: &'static str = "trusted-key";

    fn validate(_name: &str, body: &TrustedKey) -> Result<(), Invalid> {
        public_key(body).ok_or_else(|| {
            Invalid("the key has the wrong length: an Ed25519 key has 32 bytes".to_owned())
        })?;
        scope_of(body)
            .validate()
            .map_err(|error| Invalid(error.to_string()))
    }

    fn redact(body: TrustedKey) -> TrustedKey {
        body
    }

    fn summary(body: &TrustedKey) -> String {
        let fingerprint = public_key(body).map(|key| key.fingerprint());
        fingerprint
            .into_iter()
            .chain(body.repositories.clone())
            .collect::<Vec<_>>()
            .join(" ")
    }
}

pub(super) fn public_key(key: &TrustedKey) -> Option<PublicKey> {
    key.public_key.as_ref().try_into().ok().map(PublicKey)
}

/// Returns the repositories that snapshots signed with this key may write to.
pub(super) fn scope_of(key: &TrustedKey) -> Selection {
    Selection {
        repositories: key.repositories.clone(),
        ..Selection::default()
    }
}

pub(super) fn record_of(inventory: &Inventory) -> SnapshotRecord {
    SnapshotRecord {
        id: inventory.id.clone(),
        base: inventory.base.clone().unwrap_or_default(),
        created_unix_ms: inventory.created_unix_ms,
        source_cluster: inventory.source.cluster.clone(),
        source_revision: inventory.source.revision,
        repositories: inventory.selection.repositories.clone(),
        tags: inventory.selection.tags.clone(),
        imageset: inventory.selection.imageset.clone(),
        tag_count: inventory.tag_count(),
        content_bytes: inventory.content_bytes(),
        ..SnapshotRecord::default()
    }
}

pub(super) fn selection_of(record: &SnapshotRecord) -> Selection {
    Selection {
        repositories: record.repositories.clone(),
        tags: record.tags.clone(),
        imageset: record.imageset.clone(),
    }
}

fn described(record: &SnapshotRecord) -> String {
    let repositories = record
        .repositories
        .iter()
        .take(10)
        .chain(Some(&record.imageset).filter(|name| !name.is_empty()))
        .map(|pattern| format!(" {pattern}"));
    format!(
        "{} tags, {} bytes{}",
        record.tag_count,
        record.content_bytes,
        repositories.collect::<String>()
    )
}

impl Kind for Exports {
    type Body = SnapshotRecord;
    const NAME: &'static str = "snapshot-export";

    fn redact(body: SnapshotRecord) -> SnapshotRecord {
        body
    }

    fn summary(body: &SnapshotRecord) -> String {
        let stage = match (body.finished, body.state_bytes) {
            (false, _) => "started",
            (true, Some(_)) => "finished",
            (true, None) => "no longer a base",
        };
        let residency = if body.ignored_residency {
            ", ignoring residency"
        } else {
            ""
        };
        format!("{stage}: {}{residency}", described(body))
    }
}

impl Kind for Imports {
    type Body = SnapshotRecord;
    const NAME: &'static str = "snapshot-import";

    fn redact(body: SnapshotRecord) -> SnapshotRecord {
        body
    }

    fn summary(body: &SnapshotRecord) -> String {
        format!("signed by {}: {}", body.signer, described(body))
    }
}

impl Kind for StateChunks {
    type Body = SnapshotStateChunk;
    const NAME: &'static str = "snapshot-state";
    const IS_BOOKKEEPING: bool = true;

    fn redact(_: SnapshotStateChunk) -> SnapshotStateChunk {
        SnapshotStateChunk::default()
    }
}
