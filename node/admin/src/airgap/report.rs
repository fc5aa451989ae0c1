//! The outcome of an import.

use metadata::command::DeleteManifest;
use metadata::ids::LogIndex;
use oci::Digest;

use super::content::NeededBlob;
use super::tags::{OnConflict, TagChange};
use super::verdict::{Job, Standing, Verdict};

/// How an import ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ImportStatus {
    /// The import can be committed once the needed blobs are uploaded.
    Ready,
    /// The import was committed.
    Imported,
    /// The snapshot had already been imported.
    AlreadyImported,
    /// The snapshot is a delta whose base has not been imported.
    BaseMissing,
    /// The import needs content that is neither in the cluster nor in the archive.
    ContentMissing,
    /// The import would change tags that were changed in this cluster, or that are immutable here.
    Conflicts,
}

/// A report of what an import did or would do.
pub struct ImportReport {
    /// The outcome of the import.
    pub status: ImportStatus,
    /// The name of the trusted key that signed the snapshot, or `None` for an unsigned archive.
    pub signer: Option<String>,
    /// The snapshot ID to write into the receipt, which the source uses as the base of its next delta.
    pub receipt_snapshot: Option<String>,
    /// The log index at which the import was committed or, if it was not committed, planned.
    pub revision: LogIndex,
    /// The tags that differ between the cluster and the archive.
    pub tags: Vec<TagChange>,
    /// The blobs that the caller must upload from the archive.
    pub needed: Vec<NeededBlob>,
    /// The digests of missing content that the source must include in its next snapshot.
    pub missing: Vec<Digest>,
    /// Warnings to show to the operator.
    pub warnings: Vec<String>,
    /// The newest snapshot format that all nodes of this cluster can import.
    pub reads_format: u32,
    /// The manifests that pruning deleted or would delete.
    pub pruned: Vec<DeleteManifest>,
}

impl ImportReport {
    pub(super) fn of(job: &Job, verdict: Verdict, status: ImportStatus) -> ImportReport {
        ImportReport {
            status,
            signer: verdict.signer,
            receipt_snapshot: if status == ImportStatus::Imported {
                Some(job.inventory.id.clone())
            } else {
                verdict.previous
            },
            revision: verdict.planned_at,
            tags: verdict.tags,
            needed: Vec::new(),
            missing: Vec::new(),
            warnings: verdict.warnings,
            reads_format: airgap::NEWEST_FORMAT,
            pruned: verdict.pruned,
        }
    }
}

/// Returns the status that prevents the import from being committed, if any. Missing content is checked elsewhere.
pub(super) fn obstacle(job: &Job, verdict: &Verdict) -> Option<ImportStatus> {
    match verdict.standing {
        Standing::AlreadyImported => Some(ImportStatus::AlreadyImported),
        Standing::BaseMissing => Some(ImportStatus::BaseMissing),
        Standing::New => {
            let fails = job.on_conflict == OnConflict::Fail
                && verdict.tags.iter().any(|tag| tag.is_conflict);
            fails.then_some(ImportStatus::Conflicts)
        }
    }
}
