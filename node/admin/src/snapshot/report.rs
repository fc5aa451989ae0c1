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
    /// It can be committed once the needed blobs are staged.
    Ready,
    /// It was committed.
    Imported,
    /// It was committed before.
    AlreadyImported,
    /// It is a delta of a snapshot that was not imported.
    BaseMissing,
    /// It needs content that is neither here nor in the archive.
    ContentMissing,
    /// Tags were changed here.
    Conflicts,
}

/// What an import did, or would do.
pub struct ImportReport {
    /// How it ended.
    pub status: ImportStatus,
    /// The name of the trusted key.
    pub signer: Option<String>,
    /// The snapshot that a receipt names.
    pub receipt_snapshot: Option<String>,
    /// The log index of the commit, or of the plan.
    pub revision: LogIndex,
    /// Tags that differ from the archive.
    pub tags: Vec<TagChange>,
    /// Blobs to stage.
    pub needed: Vec<NeededBlob>,
    /// Content to ask the source for.
    pub missing: Vec<Digest>,
    /// What the operator should know.
    pub warnings: Vec<String>,
    /// The newest snapshot format that every node imports.
    pub reads_format: u32,
    /// Deleted by pruning, or to be.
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
            reads_format: verdict.reads_format,
            pruned: verdict.pruned,
        }
    }
}

/// Why the tags do not allow a commit.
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
